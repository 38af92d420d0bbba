"""What the agent reads from its host: load, disks, services, containers and changes."""
