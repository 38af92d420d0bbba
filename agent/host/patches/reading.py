"""Entry point of the child process that lists this host's pending package upgrades."""

from agent.patches.reading import read_state

__all__ = ["read_state"]
