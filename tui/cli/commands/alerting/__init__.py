"""Commands for alerts, checks, heartbeats and contacts."""
