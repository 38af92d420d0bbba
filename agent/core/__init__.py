"""Types and rules that all other parts share: the spec, signed ops, chains, the reconciler, views and settings."""
