"""Parses what the user types, such as keys and times, and suggests corrections."""
