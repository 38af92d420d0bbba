#!/usr/bin/env python3
"""Starts a real fleet on this host and opens the console on it, or runs headless, or tests the fleet end to end.

python demo_fleet.py [--fleet "alpha=gateway:1,broker:2 beta=…"] [--showcase] [--home DIR] [--headless] [--json]
[--check] [--for SECONDS]

The nodes are ordinary agents, each with its own key, port and state below one home. They end with this program.
"""

from agent.system.runtime.startup_interrupt import StartupInterrupt

with StartupInterrupt():
    from tui.demo.venv_bootstrap import run_in_venv

    if __name__ == "__main__":
        run_in_venv(__file__)

    import sys
    from collections.abc import Sequence

    from tui.cli.commands.interactive.demo import command
    from tui.cli.run_command import run_command
    from tui.cli.unprintable import replace_unprintable


def main(argv: "Sequence[str] | None" = None) -> int:
    """Runs the demo and returns its exit status."""
    return run_command(command, list(sys.argv[1:] if argv is None else argv), "demo_fleet.py", "demo")


if __name__ == "__main__":
    replace_unprintable()
    sys.exit(main())
