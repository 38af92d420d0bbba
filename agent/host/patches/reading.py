"""Reads the pending upgrades."""

from agent.patches.reading import read_state

__all__ = ["read_state"]
