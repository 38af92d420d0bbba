"""The top line of the console: view tabs, warnings, state counts and clock."""
