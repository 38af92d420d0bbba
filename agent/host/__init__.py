"""Readers of this host: load, disks, services, containers and changes."""
