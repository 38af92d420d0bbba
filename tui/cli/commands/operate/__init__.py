"""Commands that act on hosts and their services."""
