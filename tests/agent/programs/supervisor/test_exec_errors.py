"""A daemon that can't be executed is reported with the cause and its cure, not with the system's error alone."""

import asyncio
import contextlib
import os
import platform
import resource
import select
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.programs.reconciler.actions import DispatchError
from tests.agent.programs.supervisor.supervisor_fixture import pids_with_argument, sh, spec, supervised
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time


def elf(machine: int, loader: bytes = b"") -> bytes:
    """Returns the head of a 64-bit ELF program for a machine type, with the path of its loader."""
    ident = b"\x7fELF\x02\x01\x01" + bytes(9)
    head = struct.pack("<HHIQQQIHHHHHH", 2, machine, 1, 0, 64, 0, 0, 64, 56, int(bool(loader)), 0, 0, 0)
    interp = struct.pack("<IIQQQQQQ", 3, 4, 120, 0, 0, len(loader) + 1, len(loader) + 1, 1)
    return ident + head + (interp + loader + b"\0" if loader else b"")


OTHER = 183 if platform.machine() == "x86_64" else 62
OWN = 62 if platform.machine() == "x86_64" else 183
FILES = [
    ("crlf", b"#!/bin/sh\r\nexit 0\r\n", 0o755, "Windows line endings"),
    ("interpreter", b"#!/opt/no/python4 -u\n", 0o755, "its interpreter /opt/no/python4 is missing"),
    ("plain", b"#!/bin/sh\n", 0o644, "not executable: chmod +x "),
    ("bare", b"echo hello\n", 0o755, "a script names its interpreter in the first line"),
    ("bom", b"\xef\xbb\xbf#!/bin/sh\n", 0o755, "byte-order mark"),
    ("empty", b"", 0o755, "is empty"),
    ("foreign", elf(OTHER), 0o755, f"; this host is {platform.machine()}"),
    ("musl", elf(OWN, b"/lib/ld-no-such.so.1"), 0o755, "a loader that is missing: /lib/ld-no-such.so.1"),
]


@pytest.mark.parametrize(("name", "content", "mode", "reason"), FILES, ids=[file[0] for file in FILES])
def test_command_that_is_no_program_is_explained(
    tmp_path: Path, name: str, content: bytes, mode: int, reason: str
) -> None:
    path = tmp_path / name
    path.write_bytes(content)
    path.chmod(mode)
    assert reason in start_error(tmp_path / "place", spec(str(path)))


@pytest.mark.parametrize(
    ("command", "fields", "reason"),
    [
        (["~/run.sh"], {"env": {"HOME": "/home/ops1"}}, "`~` is not expanded here; write /home/ops1/run.sh"),
        (["~ops2/run.sh"], {}, "`~` is not expanded here; use the full path"),
        (["$HOME/run.sh"], {}, "`$` is not expanded here"),
        (["sleep 9"], {}, '`command` is a list of arguments: ["sleep", "9"]'),
        (["/usr/bin/env true"], {}, '`command` is a list of arguments: ["/usr/bin/env", "true"]'),
        (["no-such-program"], {"env": {"PATH": "/usr/bin:/bin"}}, "not in PATH (/usr/bin:/bin)"),
        (["/etc"], {}, "is a directory"),
        (["sleep", "9"], {"cwd": "/no/such"}, "cwd /no/such: no such directory; create it"),
        (["sleep", "9"], {"cwd": "/etc/passwd"}, "cwd /etc/passwd: is not a directory"),
        (["sleep", "9"], {"cwd": "~/x", "env": {"HOME": "/home/ops1"}}, "write /home/ops1/x"),
    ],
)
def test_command_in_shell_syntax_is_explained(
    tmp_path: Path, command: list[str], fields: Any, reason: str
) -> None:
    assert reason in start_error(tmp_path, spec(*command, **fields))


def start_error(folder: Path, daemon: Any) -> str:
    """Starts a daemon that can't be executed, and returns the reason that is told."""

    async def play() -> str:
        async with supervised(folder, daemon) as harness:
            with pytest.raises(DispatchError):
                await harness.supervisor.start("d")
            return (await harness.wait_for_event("crashed")).reason

    return asyncio.run(play())


@pytest.mark.parametrize("script", ["setsid sleep {argument} &", "sleep {argument} &"])
def test_program_that_goes_into_background_is_killed_and_reported_as_crash(
    tmp_path: Path, script: str
) -> None:
    argument = f"1000.{os.getpid()}4"

    async def play() -> None:
        async with supervised(tmp_path, sh(script.format(argument=argument) + " sleep 0.1")) as harness:
            await harness.supervisor.start("d")
            reason = (await harness.wait_for_event("crashed")).reason
            assert (
                reason == "went into the background: sleep kept running and had to be stopped; run it in "
                "the foreground"
            )
            await async_wait_until(lambda: not pids_with_argument(argument), "no copy is left", step_s=0.005)
            assert harness.signals() == ["started", "crashed"]

    asyncio.run(play())


def test_program_behind_a_shell_gets_its_grace_period_after_the_shell_has_ended(
    tmp_path: Path,
) -> None:
    inner = "trap 'sleep 0.3; echo flushed; exit 0' TERM; echo up; while :; do sleep 0.02; done"

    async def play() -> None:
        async with supervised(tmp_path, sh(f'sh -c "{inner}"; echo never')) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("up")
            await harness.supervisor.stop("d", 10_000)
            await harness.wait_for_event("exited_cleanly")
            assert harness.lines()[-1] == "flushed"

    asyncio.run(play())


def test_program_that_fails_with_shell_syntax_is_reported_with_hint(tmp_path: Path) -> None:
    script = tmp_path / "run.sh"
    script.write_bytes(b"#!/usr/bin/env sh\r\nexit 0\r\n")
    script.chmod(0o755)

    async def play() -> None:
        tilde = spec("cat", "~/no-such-file", env={"HOME": "/home/ops1"})
        async with supervised(tmp_path / "place", tilde, spec(str(script), name="windows")) as harness:
            await harness.supervisor.start("d")
            assert (await harness.wait_for_event("crashed")).reason.endswith(
                "; write /home/ops1/no-such-file"
            )
            await harness.supervisor.start("windows")
            assert "Windows line endings" in (await harness.wait_for_event("crashed", "windows")).reason

    asyncio.run(play())


@contextlib.contextmanager
def no_free_descriptors() -> Iterator[None]:
    """Uses up all file descriptors of this process inside the `with` block."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    os.close(free := os.dup(0))
    resource.setrlimit(resource.RLIMIT_NOFILE, (free, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_lack_of_descriptors_is_explained_and_daemons_still_stop(
    tmp_path: Path,
) -> None:
    async def play() -> None:
        async with supervised(tmp_path, spec("sleep", "9")) as harness:
            with no_free_descriptors(), pytest.raises(DispatchError, match="LimitNOFILE="):
                await harness.supervisor.start("d")
            await harness.supervisor.start("d")
            process = os.pidfd_open(harness.pid())
            with no_free_descriptors():
                await harness.supervisor.stop("d", 10_000)
                await async_wait_until(
                    lambda: select.select([process], [], [], 0)[0], "it has ended", step_s=0.005
                )
            os.close(process)
            await harness.wait_for_event("exited_cleanly")

    asyncio.run(play())
