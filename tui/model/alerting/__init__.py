"""The detail pages of alerts and checks, and uptime reports."""
