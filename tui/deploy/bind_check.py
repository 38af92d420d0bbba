"""Checks that a host has an address matching `qd deploy --bind`, before the setting is applied.

Run on the host as `python -m tui.deploy.bind_check BIND`. Prints an error message if no address matches.
"""

import sys

from agent.system.network.addresses import is_own, numeric_host, stable_addresses
from agent.system.network.bind_scope import BindScope
from discovery.ip_mapping import ANY_ADDRESS
from discovery.wording import some_names

ADDRESSES_SHOWN = 6


def bind_problem(bind: str) -> str:
    """Returns an error message if no address of this host matches the `bind` setting; else an empty string."""
    scope = BindScope.of(bind)
    if scope:
        has_address = bool(scope.addresses)
    else:
        has_address = bind in ANY_ADDRESS or is_own(numeric_host(bind))
    if has_address:
        return ""
    available = [f"{name} ({address})" for name, address in stable_addresses() if not address.is_loopback]
    return (
        f"--bind {bind}: the host has no address there, only {some_names(available, ADDRESSES_SHOWN) or 'loopback'}; "
        "bring the VPN up first, or use one of these"
    )


if __name__ == "__main__":
    sys.stdout.write(bind_problem(sys.argv[1]))
