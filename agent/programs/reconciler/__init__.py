"""Reconciler of a node, pure: events → state → actions → snapshot."""
