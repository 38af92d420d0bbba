"""Signals: what ends a node, and what stays ignored because nohup said so."""

import os
import signal
import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.real_time

PROGRAM = textwrap.dedent(
    """
    import asyncio, os, subprocess, sys
    from agent.system.runtime.signals import install_handlers, restore_handlers

    async def main():
        ended = asyncio.get_running_loop().create_future()
        ignored = install_handlers(lambda number: ended.done() or ended.set_result(number.name))
        child = subprocess.Popen(["sleep", "60"])
        print(child.pid, flush=True)
        print(await ended, flush=True)
        print(-child.wait(), flush=True)
        restore_handlers(ignored)
        os.execvp("grep", ["grep", "SigIgn", "/proc/self/status"])

    asyncio.run(main())
    """
)


def started(*ignored: signal.Signals) -> subprocess.Popen[str]:
    """A process that heeds its signals, begun as nohup does it."""

    def ignore() -> None:
        for number in ignored:
            signal.signal(number, signal.SIG_IGN)

    return subprocess.Popen(
        [sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, text=True, preexec_fn=ignore
    )


def test_signal_ignored_by_nohup_stays_ignored_except_in_children() -> None:
    with started(signal.SIGHUP, signal.SIGQUIT) as process:
        assert process.stdout is not None
        child = int(process.stdout.readline())
        process.send_signal(signal.SIGHUP)
        os.kill(child, signal.SIGHUP)
        process.send_signal(signal.SIGTERM)
        assert process.stdout.readline() == "SIGTERM\n", "the hangup before it ended nothing"
        assert process.stdout.readline() == f"{signal.SIGHUP:d}\n", "it ended the child"
        mask = int(process.stdout.readline().split()[1], 16)
        assert {n for n in (signal.SIGHUP, signal.SIGQUIT) if mask >> (n - 1) & 1} == {
            signal.SIGHUP,
            signal.SIGQUIT,
        }


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT, signal.SIGTERM])
def test_signal_that_is_not_ignored_ends_the_agent(number: signal.Signals) -> None:
    with started() as process:
        assert process.stdout is not None
        child = int(process.stdout.readline())
        process.send_signal(number)
        assert process.stdout.readline() == f"{number.name}\n"
        os.kill(child, signal.SIGKILL)


def test_interrupt_ignored_by_a_script_still_ends_the_agent() -> None:
    with started(signal.SIGINT) as process:
        assert process.stdout is not None
        child = int(process.stdout.readline())
        process.send_signal(signal.SIGINT)
        assert process.stdout.readline() == "SIGINT\n"
        os.kill(child, signal.SIGKILL)
