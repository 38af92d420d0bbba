"""The use of services from one record to the next."""

import asyncio
import os
from types import SimpleNamespace
from typing import Any

import pytest

from agent.chain.journal.service_rollup import Period
from agent.chain.journal.usage_records import KEY
from agent.host.services import usage_sampler
from agent.host.services.largest_processes import TICKS_PER_SECOND, ProcessCounters
from agent.host.services.process_owners import ProcessOwners
from agent.host.services.process_table import Process, ProcessScan
from agent.host.services.usage_sampler import UsageSampler, used_ticks
from agent.system.processes.machine import machine


def test_time_of_children_that_ended_counts_once_for_their_parent() -> None:
    before = {
        1: ProcessCounters(0, 10, 1, 500),
        2: ProcessCounters(0, 300, 2),
        3: ProcessCounters(0, 40, 3),
        4: ProcessCounters(0, 7, 4),
    }
    now = {
        1: ProcessCounters(0, 11, 1, 500 + 300 + 40 + 25),
        4: ProcessCounters(0, 2, 99),
    }  # 4 is a new process with the same id
    assert used_ticks(before, now, {1: 0, 2: 1, 3: 2, 4: 0}) == {1: 26, 4: 2}


@pytest.mark.real_time
@pytest.mark.parametrize("records_top", [True, False])
def test_service_that_worked_is_in_the_next_record_and_only_there(records_top: bool) -> None:
    minutes: list[Period] = []

    def owners(scan: ProcessScan) -> Any:
        return SimpleNamespace(
            service_of=lambda process: "mine" if process.pid == os.getpid() else "others",
            by_service=lambda: {"daemon:mine": [scan.processes[os.getpid()]]},
        )

    async def play() -> tuple[Any, Any]:
        sampler = UsageSampler(owners, minutes.append, records_top=records_top)
        await sampler.sample()
        until = sum(os.times()[:2]) + 0.05
        while sum(os.times()[:2]) < until:
            pass
        await sampler.sample()
        return sampler.take(), sampler.take()

    first, second = asyncio.run(play())
    (minute,) = minutes
    assert minute.services["daemon:mine"].cpu > 0 and minute.services["daemon:mine"].mem_bytes > 6e6
    if not records_top:
        assert first == {}
        return
    (cpu, memory), *_ = (figures for name, *figures in first[KEY][3] if name == "mine")
    assert cpu > 0 and memory > 100 and second == {}


def test_time_of_docker_exec_counts_for_the_container_and_not_for_its_shim(monkeypatch, clock) -> None:
    shim = Process(10, 1, 10, 1, 0, 0, 0, 0, "containerd.service", None)
    main = Process(11, 10, 11, 2, 0, 0, 0, 0, None, "id")
    counters = {10: ProcessCounters(1, 0, 1), 11: ProcessCounters(1, 0, 2)}
    cgroup_us = [5_000_000, 11_000_000]

    async def read(reader: object) -> dict[int, ProcessCounters]:
        return dict(counters)

    monkeypatch.setattr(usage_sampler.CounterReader, "read", read)
    monkeypatch.setattr(usage_sampler, "read_process", lambda path, pid: {10: shim, 11: main}[pid])
    monkeypatch.setattr(
        usage_sampler, "container_cpu_clock", lambda container, table: lambda: cgroup_us.pop(0)
    )
    minutes: list[Period] = []
    sampler = UsageSampler(lambda scan: ProcessOwners(scan, {"id": "app"}, ()), minutes.append)
    asyncio.run(sampler.sample())
    clock.advance(60)
    counters[10] = ProcessCounters(1, 0, 1, reaped_ticks=6 * TICKS_PER_SECOND)
    asyncio.run(sampler.sample())
    sampler.take()
    cores = {name: usage.cpu * machine().cores() for name, usage in minutes[0].services.items()}
    assert cores == {"container:app": pytest.approx(0.1, rel=0.01), "unit:containerd.service": 0}
