"""Types and rules that all other parts share: signed ops, rights, lists and settings."""
