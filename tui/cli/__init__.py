"""The command line `qd`. A command's module is imported when the command runs; only the console imports textual."""

from __future__ import annotations

import os
import sys

from agent.process.startup_interrupt import StartupInterrupt


def main(argv: list[str] | None = None) -> int:
    """Runs `qd` and returns its exit status."""
    words = sys.argv[1:] if argv is None else argv
    if argv is None and words == ["--version"] and _print_version():
        return 0
    if "--" in words[:-1] and _is_heartbeat(words[: words.index("--")]):
        return _run_in_any_case(words)
    return _main(argv)


def _print_version() -> bool:
    """Prints the version without click, which takes half of the time. Returns False if the output can't be written: the
    ordinary way then reports that."""
    with StartupInterrupt():
        from agent.process.build_id import version_line

        line = f"{version_line()}\n".encode()
    try:
        return os.write(1, line) == len(line)
    except OSError:
        return False


def _is_heartbeat(words: list[str]) -> bool:
    while words and words[0].partition("=")[0] in ("--home", "--mesh", "--via"):
        words = words[1:] if "=" in words[0] else words[2:]
    return words[:1] == ["heartbeat"]


def _run_in_any_case(words: list[str]) -> int:
    """Runs the job of `qd heartbeat`, also after a wrong option or with a damaged library. Once that command has started
    the job, it doesn't return."""
    from tui.cli.watched_job import exec_job

    try:
        if (status := _main(words)) > 128:  # interrupted
            return status
    except Exception as why:
        import contextlib

        with contextlib.suppress(OSError):
            print(
                f"qd: heartbeat: this run is not reported: {why!r}; run `qd deploy` for this host",
                file=sys.stderr,
            )
    exec_job(words[words.index("--") + 1 :])


def _main(argv: list[str] | None) -> int:
    with StartupInterrupt():
        if argv is None and sys.argv[1:2] == ["agent"]:
            from agent.process.code_archive import open_archive

            open_archive()
        from tui.cli import program
        from tui.cli.unprintable import replace_unprintable

    replace_unprintable()
    return program.main(argv)
