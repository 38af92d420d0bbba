"""Supervises the processes of daemons: start, health, logs and exit."""
