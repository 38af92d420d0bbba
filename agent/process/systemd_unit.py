"""Service unit of the agent for systemd; docs/guides/manual-setup.md shows the same text.

Restrictions of a service also apply to its children, and here these are the daemons. So the unit restricts nothing: it has
no ProtectSystem, no PrivateTmp and no NoNewPrivileges.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

NAME = "quarterdeck.service"
CODE = "/opt/quarterdeck"
HOME = "/var/lib/quarterdeck"

_SYSTEM = """\
[Unit]
Description=Quarterdeck agent
Wants=network-online.target
After=network-online.target

[Service]
Type=notify
Environment={home}
StateDirectory=quarterdeck
StateDirectoryMode=0700
ExecStart={command}
Restart=on-failure
RestartSec=5
TimeoutStartSec=300
WatchdogSec=60
KillMode=process
OOMPolicy=continue
TimeoutStopSec=60

[Install]
WantedBy=multi-user.target
"""
_OF_ROOT = ("Wants=", "After=", "StateDirectory")
"""Prefixes of lines that only the unit of the system manager has, not that of a user."""


class UnitPaths(msgspec.Struct, frozen=True):
    """Installation paths of an agent. `code` has the versions and `current`; `home` is its QD_HOME."""

    code: str = CODE
    home: str = HOME
    user: bool = False
    """True for a service of the user who logs in, not of the system."""


SYSTEM = UnitPaths()


def unit_text(arguments: Sequence[str], place: UnitPaths = SYSTEM) -> str:
    """Returns the unit of an agent that is started with these arguments."""
    program = f"{place.code}/current/bin/qd-agent"
    words = [word.replace("$", "$$") for word in arguments]
    if any(c in "\"'\\" for c in program):  # systemd allows these in arguments only
        words, program = [program.replace("$", "$$"), *words], "/usr/bin/env"
    command = " ".join(map(quoted, (program, *words)))
    text = _SYSTEM.format(home=quoted(f"QD_HOME={place.home}"), command=command)
    if not place.user:
        return text
    lines = [line for line in text.splitlines() if not line.startswith(_OF_ROOT)]
    return "\n".join(lines).replace("multi-user.target", "default.target") + "\n"


def quoted(word: str) -> str:
    """Quotes a word for a unit file."""
    word = word.replace("%", "%%").replace("\\", "\\\\")
    if word and not any(c.isspace() or c in "\"';" for c in word):
        return word
    return '"' + word.replace('"', '\\"') + '"'
