"""Kills for want of memory, in the kernel's log and in its counts."""

import os
from pathlib import Path

import pytest

from agent.host.kernel_log import KernelLog
from agent.host.memory_kills import KillCounter

RECORDS = (
    b"6,901,5000,-;oom-kill:constraint=CONSTRAINT_MEMCG,nodemask=(null),cpuset=/,mems_allowed=0,"
    b"oom_memcg=/system.slice/shop.service,task_memcg=/system.slice/shop.service,task=java,pid=812,uid=0\n",
    b"3,902,5001,-;Memory cgroup out of memory: Killed process 812 (java) total-vm:9000kB, anon-rss:2048kB, "
    b"file-rss:0kB, shmem-rss:0kB, UID:0 pgtables:80kB oom_score_adj:0\n",
    b"3,903,6000,-;Out of memory: Killed process 77 (a (b) c) total-vm:9kB\n",
    b"6,904,7000,-;audit: Killed process 5 (x)\n",
)


def test_kernel_log_names_program_group_and_size(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "kmsg")
    log, writer = KernelLog(tmp_path / "kmsg"), os.open(tmp_path / "kmsg", os.O_WRONLY)
    for record in RECORDS:
        os.write(writer, record)
        log.read()
    os.close(writer)
    log.close()
    java, other = log.take_kills()
    assert (java.cgroup, other.cgroup, log.take_kills()) == ("/system.slice/shop.service", "", [])
    assert java.text() == "the kernel killed java, which used 2M: its memory limit was reached"
    assert other.text() == "the kernel killed a (b) c: the host had no memory left"
    assert "java" not in java.text(named=False)


@pytest.mark.parametrize(
    ("in_container", "counted", "is_own"),
    [(False, "vmstat", True), (True, "memory.events", True), (True, "vmstat", False)],
)
def test_container_counts_only_its_own_kills_if_it_can(
    tmp_path: Path, in_container: bool, counted: str, is_own: bool
) -> None:
    (tmp_path / counted).write_text("oom 9\noom_kill 4\n")
    counter = KillCounter(tmp_path, tmp_path / "vmstat", [str(tmp_path)] * in_container)
    assert counter.new_kills() == []
    (tmp_path / counted).write_text("oom 9\noom_kill 5\n")
    assert [kill.is_own for kill in counter.new_kills()] == [is_own] and counter.new_kills() == []
