"""Tracks changes to a host: packages, files, units, boots, addresses, disks and container images."""
