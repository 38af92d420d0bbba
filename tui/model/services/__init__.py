"""The Services view: its table, Compose projects and the Details panel."""
