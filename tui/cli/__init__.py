"""The command line `qd`. A command's module is imported when the command runs; only the console imports textual."""

from __future__ import annotations

import sys

from agent.process.startup_interrupt import StartupInterrupt


def main(argv: list[str] | None = None) -> int:
    """Runs `qd` and returns its exit status."""
    with StartupInterrupt():
        if argv is None and sys.argv[1:2] == ["agent"]:
            from agent.process.code_archive import open_archive

            open_archive()
        from tui.cli import program
        from tui.cli.unprintable import replace_unprintable

    replace_unprintable()
    return program.main(argv)
