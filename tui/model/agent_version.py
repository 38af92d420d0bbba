"""Describes agents of an earlier release than this program."""

from __future__ import annotations

from discovery.levels import LEVEL


def older_version(level: float | None) -> str:
    """Returns the version of an agent with this feature level, such as `0.5`. Empty if it is unknown or not older."""
    # Agents don't gossip their version, but release 0.N has feature level N.
    return f"0.{level:.0f}" if level is not None and 0 < level < LEVEL else ""
