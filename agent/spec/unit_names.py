"""Names of systemd units: completes them, and checks them against units that nobody may start or stop remotely. Pure."""

from __future__ import annotations

from collections.abc import Iterable

SUFFIX = ".service"
OTHER_SUFFIXES = (".mount", ".automount", ".swap", ".socket", ".timer", ".path")
"""Kinds of units besides services that are shown after they failed, and that have a log."""
OFF_LIMITS = frozenset(
    [
        *("getty", "serial-getty", "console-getty", "container-getty", "container-shell", "autovt"),
        *("rescue", "emergency", "debug-shell", "systemd-exit"),
        *("systemd-poweroff", "systemd-reboot", "systemd-halt", "systemd-kexec", "systemd-soft-reboot"),
        *("systemd-suspend", "systemd-hibernate", "systemd-hybrid-sleep", "systemd-suspend-then-hibernate"),
        *("poweroff", "reboot", "halt", "kexec", "kexec-load"),
    ]
)
"""Units that end the host, suspend it or open a shell, without suffix and instance."""


def unit_name(text: str) -> str:
    """Returns the full name of a unit, with its suffix."""
    return text if text.endswith(SUFFIX) else text + SUFFIX


def possible_names(text: str) -> list[str]:
    """Returns the units that a name on the command line can mean: `data.mount` is a mount, or `data.mount.service`."""
    return [text, unit_name(text)] if text.endswith(OTHER_SUFFIXES) else [unit_name(text)]


def is_protected(names: Iterable[str]) -> str | None:
    """Returns a protected name among all names of one unit, or None. Nobody may start or stop such a unit remotely."""
    for name in names:
        stem = name.rpartition("/")[2].removesuffix(SUFFIX).partition("@")[0]
        if stem in OFF_LIMITS:
            return name
    return None
