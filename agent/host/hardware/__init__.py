"""Monitors this host's drives, RAID arrays, pools and sensors. `monitor` runs in the agent, and reads in a child process."""
