"""Collects the state of this host: load, disks, hardware, services, containers and changes."""
