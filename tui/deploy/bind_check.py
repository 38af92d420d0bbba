"""Checks on a host that it has an address for `qd deploy --bind`, before its agent is kept there.

Run as `python -m tui.deploy.bind_check BIND`. It prints the reason if the host has none.
"""

from __future__ import annotations

import sys

from agent.process.system.addresses import is_own, numeric_host, stable_addresses
from agent.process.system.bind_scope import BindScope
from discovery.ip_mapping import ANY_ADDRESS
from discovery.wording import some_names

ADDRESSES_SHOWN = 6


def bind_problem(bind: str) -> str:
    """Returns why an agent with this `bind` would have no address now; else an empty string."""
    scope = BindScope.of(bind)
    if scope.addresses if scope else bind in ANY_ADDRESS or is_own(numeric_host(bind)):
        return ""
    has = [f"{name} ({address})" for name, address in stable_addresses() if not address.is_loopback]
    return (
        f"--bind {bind}: the host has no address there, only {some_names(has, ADDRESSES_SHOWN) or 'loopback'}; "
        "bring the VPN up first, or name one of these"
    )


if __name__ == "__main__":
    sys.stdout.write(bind_problem(sys.argv[1]))
