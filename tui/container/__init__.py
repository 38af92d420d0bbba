"""The container image: `build` assembles its files, `entry` starts as root, and `start` continues as the agent's user.

The agent runs in the host's root (chroot), so it reads the host's files and runs the host's `journalctl`. The image isn't
visible there, so the entry point first copies the code to the volume.
"""
