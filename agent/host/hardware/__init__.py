"""Drives, RAID arrays, pools and sensors of this host. The agent runs `monitor`; all else runs in a reader's process."""
