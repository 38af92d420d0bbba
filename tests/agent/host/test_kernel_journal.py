"""Follows a real journald, which runs in its own namespaces and reads a FIFO as the kernel's log."""

import asyncio
import itertools
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agent.host import kernel_log
from tests.needs import need
from tests.waiting import eventually

pytestmark = pytest.mark.real_time

JOURNALD = """set -e
for folder in /run /var/log /etc; do mount -t tmpfs tmpfs $folder; done
mkdir -p journal /run/log/journal /run/systemd; mount --bind journal /run/log/journal
mount -t tmpfs tmpfs /dev; ln -s /proc/self/cwd/kmsg /dev/kmsg
echo 0123456789abcdef0123456789abcdef >/etc/machine-id
SYSTEMD_LOG_TARGET=null exec /lib/systemd/systemd-journald
"""
STOPPED = "Aborting journal on device sdb1-8."


@pytest.fixture
def printk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], None]]:
    """Returns a function that logs a kernel error, and waits until the journal has stored it."""
    need("journalctl", root=True)
    os.mkfifo(tmp_path / "kmsg")
    kmsg = os.open(tmp_path / "kmsg", os.O_RDWR)
    journalctl = f"/bin/journalctl -D {tmp_path}/journal"
    (tmp_path / "journalctl").write_text(f'#!/bin/sh\necho $$ >{tmp_path}/pid\nexec {journalctl} "$@"\n')
    (tmp_path / "journalctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    numbers = itertools.count(1)

    def log(text: str) -> None:
        number = next(numbers)
        os.write(kmsg, f"3,{number},{number}000,-;{text}\n".encode())

        def check() -> None:
            assert subprocess.getoutput(f"{journalctl} -k -o json").count("__CURSOR") == number

        eventually(check, 15)

    command = ["unshare", "--user", "--map-root-user", "--mount", "--net", "sh", "-c", JOURNALD]
    with subprocess.Popen(command, cwd=tmp_path) as journald:
        yield log
        journald.kill()
    os.close(kmsg)


def test_confined_agent_reads_each_message_once_although_journalctl_is_killed(printk, tmp_path, monkeypatch):
    monkeypatch.setattr(kernel_log, "is_confined", lambda: True)
    monkeypatch.setattr(kernel_log, "CONTAINER_MARKS", ())
    log = kernel_log.KernelLog(tmp_path / "denied")

    async def expect(count: int, stopped: set[str], gaps: int = 0) -> None:
        def check() -> None:
            assert (log.count, log.disk_lines().stopped, len(log.unread())) == (count, stopped, gaps)

        await asyncio.to_thread(eventually, check, 15)

    async def play() -> None:
        printk(STOPPED)
        printk("EXT4-fs (sdb1): mounted filesystem with ordered data mode.")
        await expect(0, set(), gaps=1)
        following = asyncio.create_task(log.follow_journal())
        await expect(2, set())
        printk(STOPPED)
        await expect(3, {"sdb1"})

        os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
        printk(r"Out of memory: Killed process 812 (java) total-vm:9kB \xff")
        printk("I/O error, dev sdb, sector 8 op 0x1:(WRITE)")
        await expect(5, {"sdb1"})
        following.cancel()

    asyncio.run(play())
    assert (log.is_readable, len(log.take_kills())) == (True, 1)
    assert [error.disk for error in log.disk_lines().errors_after(-1)] == ["sdb"]
