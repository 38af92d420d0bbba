"""The command line `qd`. A command's module is imported when the command runs; only the console imports textual."""

from __future__ import annotations

import gc
import os
import sys

from agent.process.startup_interrupt import StartupInterrupt

GC_THRESHOLD = 100_000
"""New objects before a garbage collection. A command's imports create fewer, so a short command never collects."""


def main(argv: list[str] | None = None) -> int:
    """Runs `qd` and returns its exit status."""
    words = sys.argv[1:] if argv is None else argv
    if argv is None and words == ["--version"] and _print_version():
        return 0
    own, job = split_heartbeat(words)
    if job:
        return _run_in_any_case(own, job)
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


def split_heartbeat(words: list[str]) -> tuple[list[str], list[str]]:
    """Returns the own words of `qd heartbeat`, and its job; no job for other commands. The job begins behind `--`, or
    with the first word behind NAME that is no option. The launcher of `qd deploy` has the same rule."""
    end = words.index("--") if "--" in words else len(words)
    at, found = 0, list[str]()
    while at < end and found[:1] in ([], ["heartbeat"]):
        if words[at].partition("=")[0] in ("--home", "--mesh", "--via"):
            at += "=" not in words[at]
        elif words[at].startswith("-"):
            break  # it may have a value, which must not be run
        elif len(found) == 2:
            return words[:at], words[at:]
        else:
            found.append(words[at])
        at += 1
    return (words[:end], words[end + 1 :]) if found[:1] == ["heartbeat"] else (words, [])


def _run_in_any_case(own: list[str], job: list[str]) -> int:
    """Runs the job of `qd heartbeat`, also after a wrong option or with a damaged library. Once that command has started
    the job, it doesn't return."""
    from tui.cli.commands.alerting.watched_job import exec_job

    try:
        if (status := _main([*own, "--", *job])) > 128:  # interrupted
            return status
    except Exception as error:
        import contextlib

        with contextlib.suppress(OSError):
            print(
                f"qd: heartbeat: this run is not reported: {error!r}; run `qd deploy` for this host",
                file=sys.stderr,
            )
    exec_job(job)


def _main(argv: list[str] | None) -> int:
    with StartupInterrupt():
        if argv is None:
            from agent.process.code_archive import open_archive

            open_archive()
        from tui.cli import program
        from tui.cli.unprintable import replace_unprintable

    gc.set_threshold(GC_THRESHOLD)
    replace_unprintable()
    return program.main(argv)
