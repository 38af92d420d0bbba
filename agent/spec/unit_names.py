"""Completes the names of systemd units, and identifies units that must not be started or stopped remotely. Pure."""

from collections.abc import Iterable

SUFFIX = ".service"
OTHER_SUFFIXES = (".mount", ".automount", ".swap", ".socket", ".timer", ".path")
"""Suffixes of the non-service unit types that are listed when they fail, and whose logs can be read."""
PROTECTED_UNITS = frozenset(
    [
        *("getty", "serial-getty", "console-getty", "container-getty", "container-shell", "autovt"),
        *("rescue", "emergency", "debug-shell", "systemd-exit"),
        *("systemd-poweroff", "systemd-reboot", "systemd-halt", "systemd-kexec", "systemd-soft-reboot"),
        *("systemd-suspend", "systemd-hibernate", "systemd-hybrid-sleep", "systemd-suspend-then-hibernate"),
        *("poweroff", "reboot", "halt", "kexec", "kexec-load"),
    ]
)
"""Units that shut down or suspend the host, or open a shell. The names have no suffix or instance."""


def unit_name(text: str) -> str:
    """Returns the full name of a unit, with its suffix."""
    return text if text.endswith(SUFFIX) else text + SUFFIX


def possible_names(text: str) -> list[str]:
    """Returns the systemd units that a typed name may refer to, such as `data.mount` and `data.mount.service`."""
    return [text, unit_name(text)] if text.endswith(OTHER_SUFFIXES) else [unit_name(text)]


def find_protected_name(names: Iterable[str]) -> str | None:
    """Returns the first of a unit's names and aliases that must not be started or stopped remotely, or None."""
    for name in names:
        stem = name.rpartition("/")[2].removesuffix(SUFFIX).partition("@")[0]
        if stem in PROTECTED_UNITS:
            return name
    return None
