"""Monitors this host's file systems: usage, forecasts, missing mounts and the largest folders."""
