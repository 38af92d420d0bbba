"""Holds the rows, columns and filters that the console, `qd view` and alerts share. Pure."""
