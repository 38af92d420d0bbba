"""Spec of a mesh: its daemons, chains, artifacts and alerts, read from a file and placed on nodes."""
