"""The command line `qd`. A command's module is imported when the command runs; only the console imports textual."""

import gc
import os
import sys
lazy import contextlib

from agent.system.runtime.startup_interrupt import StartupInterrupt
lazy from agent.system.install.build_id import version_line
lazy from tui.cli.commands.alerting.watched_job import exec_job
lazy from tui.cli.unprintable import replace_unprintable

GC_THRESHOLD = 100_000
"""Allocations that trigger a garbage collection. A command's imports need fewer, so a short command never collects."""

LEADING_OPTIONS = {
    "--home": True,
    "--mesh": True,
    "--via": True,
    "--operator-key": True,
    "--attach": True,
    "--json": False,
    "--read-only": False,
    "--plain": False,
}
"""Options that may precede the command name, mapped to True if the option takes a value."""

VERBOSE_FLAGS = ("-v", "--verbose")


def main(argv: list[str] | None = None) -> int:
    """Runs `qd` and returns its exit status."""
    args = sys.argv[1:] if argv is None else argv
    if argv is None and args == ["--version"] and _print_version():
        return 0
    qd_args, job = split_heartbeat(args)
    if job:
        return _run_heartbeat(qd_args, job)
    return _main(argv)


def _print_version() -> bool:
    """Prints the version without importing click, which would double the run time.

    Returns False if the write fails, so that the regular code path reports the error.
    """
    with StartupInterrupt():
        line = f"{version_line()}\n".encode()
    try:
        return os.write(1, line) == len(line)
    except OSError:
        return False


def split_heartbeat(args: list[str]) -> tuple[list[str], list[str]]:
    """Splits a `qd heartbeat` command line into (qd's arguments, the job's argv). Other commands have an empty job.

    The job starts after `--`, or at the first positional argument after NAME. The launcher that `qd deploy` installs
    uses the same rule.
    """
    separator = args.index("--") if "--" in args else len(args)
    positionals = 0
    index = 0
    while index < separator:
        argument = args[index]
        if argument.partition("=")[0] in ("--home", "--mesh", "--via"):
            index += 1 if "=" in argument else 2
            continue
        if argument.startswith("-"):
            break  # Any other option may take a value, which must not be run as the job.
        if positionals == 0 and argument != "heartbeat":
            break
        if positionals == 2:  # `heartbeat` and NAME
            return args[:index], args[index:]
        positionals += 1
        index += 1

    if positionals == 0:
        return args, []
    return args[:separator], args[separator + 1 :]


def _run_heartbeat(qd_args: list[str], job: list[str]) -> int:
    """Runs `qd heartbeat`, which wraps the command `job`. If qd itself fails, executes `job` directly.

    A bad option or a broken library therefore can't prevent a cron job. The job can't run twice, because `qd heartbeat`
    exits instead of returning once it has started the job.
    """
    try:
        status = _main([*qd_args, "--", *job])
        if status > 128:  # interrupted
            return status
    except Exception as error:
        with contextlib.suppress(OSError):
            print(
                f"qd: heartbeat: this run is not reported: {error!r}; run `qd deploy` for this host",
                file=sys.stderr,
            )
    exec_job(job)


def _main(argv: list[str] | None) -> int:
    with StartupInterrupt():
        from tui.cli import program  # noqa: PLC0415 - must load inside this block

        replace_unprintable()
    gc.set_threshold(GC_THRESHOLD)
    return program.main(argv)
