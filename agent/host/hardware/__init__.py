"""Monitors this host's drives, RAID arrays, storage pools and sensors.

The module `monitor` runs in the agent, and starts a child process to query the hardware.
"""
