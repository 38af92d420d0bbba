"""Vitals: a first sample at once, honest nulls, and nothing that can hold the node up."""

import asyncio
import itertools
import threading
from pathlib import Path

import pytest

from agent.host import host_load, vitals
from agent.host.vitals import VitalsSampler, permille
from discovery.member import Vitals


async def samples(
    count: int, sampler_of: object = None, **options: float
) -> tuple[list[Vitals], VitalsSampler]:
    """The first `count` samples of a sampler, and the sampler, closed."""
    seen: list[Vitals] = []
    enough = asyncio.Event()

    def deliver(sample: Vitals) -> None:
        seen.append(sample)
        if len(seen) >= count:
            enough.set()

    sampler = VitalsSampler(deliver, Path(str(sampler_of or "/")), **options)
    sampler.start()
    await asyncio.wait_for(enough.wait(), 60)
    await sampler.close()
    return seen, sampler


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Waits for the disk for as long as it takes, because a busy machine takes long."""
    monkeypatch.setattr(vitals, "DISK_TIMEOUT_S", 60.0)


def test_sampler_first_sample_comes_before_its_interval_and_is_complete(patient: None) -> None:
    seen, sampler = asyncio.run(samples(1, interval_s=3600.0))
    assert seen[0].cpu is not None and 0 <= seen[0].cpu <= 1000
    assert seen[0].mem is not None and 0 < seen[0].mem <= 1000
    assert seen[0].disk is not None and 0 <= seen[0].disk <= 1000
    assert sampler.latest == seen[-1]


def test_sampler_continues_at_its_interval() -> None:
    seen, _ = asyncio.run(samples(3, interval_s=0.05))
    assert len(seen) >= 3


def test_sampler_has_no_values_before_its_first_sample() -> None:
    assert VitalsSampler(lambda _: None, Path("/")).latest == Vitals()


def test_sampler_reports_a_receiver_that_raises_and_continues() -> None:
    async def run() -> tuple[int, int]:
        calls = 0
        twice = asyncio.Event()

        def deliver(_: Vitals) -> None:
            nonlocal calls
            calls += 1
            if calls == 2:
                twice.set()
            raise RuntimeError("receiver")

        parts: list[str] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, details: parts.append(details["part"]))
        sampler = VitalsSampler(deliver, Path("/"), interval_s=0.05)
        sampler.start()
        await asyncio.wait_for(twice.wait(), 60)
        await asyncio.sleep(0)
        await sampler.close()
        return calls, parts.count("vitals")

    calls, failed = asyncio.run(run())
    assert calls == failed >= 2


def test_sampler_value_that_cannot_be_measured_is_none(
    patient: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_load, "PROCESSORS", "/proc/missing")
    monkeypatch.setattr(host_load, "MEMORY", "/proc/missing")
    seen, _ = asyncio.run(samples(1))
    assert (seen[0].cpu, seen[0].mem) == (None, None)
    assert seen[0].disk is not None


def test_sampler_disk_that_does_not_answer_delays_no_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = threading.Event()
    monkeypatch.setattr(vitals, "_disk_permille", lambda _: answer.wait(3600) and 500)
    try:
        seen, _ = asyncio.run(samples(2, interval_s=0.05))
    finally:
        answer.set()
    assert [sample.disk for sample in seen[:2]] == [None, None]


def test_disk_of_a_missing_home_is_that_of_its_parent(tmp_path: Path) -> None:
    there = vitals._disk_permille(tmp_path)
    assert there is not None
    assert abs((vitals._disk_permille(tmp_path / "not" / "yet") or 0) - there) <= 5


@pytest.mark.parametrize(
    ("percent", "expected"), [(0.0, 0), (12.34, 123), (100.0, 1000), (250.0, 1000), (-1.0, 0)]
)
def test_permille_is_clamped(percent: float, expected: int) -> None:
    assert permille(percent) == expected


def test_quiet_node_samples_memory_each_time_and_the_other_metrics_every_thirty_seconds(monkeypatch):
    loads = itertools.count()
    percents = itertools.count()
    monkeypatch.setattr(vitals, "_load_hundredths", lambda: next(loads))
    monkeypatch.setattr(vitals, "_memory_permille", lambda limits: (next(percents), 0))
    monkeypatch.setattr(vitals, "is_node_quiet", lambda: True)
    seen, _ = asyncio.run(samples(10))
    assert len({sample.mem for sample in seen}) == 10
    assert len({sample.load for sample in seen}) == 2
