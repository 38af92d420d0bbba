"""Commands that show and change the spec and its secrets."""
