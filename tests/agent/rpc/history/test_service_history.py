"""The history of services, from the minutes that an agent records to the hours that it reports."""

import asyncio
import random
import statistics
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.chain import Journal
from agent.chain.journal.service_recorder import ServiceRecorder, own_periods
from agent.chain.journal.service_rollup import SERVICES_KIND, SERVICES_MAX, Period, ServiceUsage, unpack
from agent.host.services.service import FoundService
from agent.protocol.api.history import ServiceHistory, ServiceHistoryQuery
from agent.rpc.history.service_history import read_history
from discovery.errors import Refused
from discovery.time_units import HOUR_MS
from tests.agent.chain.journals import ME, Failing

START_MS = 500_000 * HOUR_MS
HOURS = 6
MIB = 1 << 20


@pytest.fixture
def journal(tmp_path: Path) -> Iterator[Journal]:
    with Journal(tmp_path / "journal.db", ME) as opened:
        yield opened


def minute(number: int, mib_by_key: dict[str, int]) -> Period:
    """Returns a minute in which each service uses 0.1% of the CPU per MiB."""
    to_ms = START_MS + number * 60_000
    services = {
        key: ServiceUsage(60, mib / 1000, mib / 1000, mib * MIB, mib * MIB) for key, mib in mib_by_key.items()
    }
    return Period(to_ms - 60_000, to_ms, services)


def read(
    journal: Journal, name: str, existing: FoundService | None = None, shift_ms: int = 0
) -> ServiceHistory:
    from_ms = START_MS - shift_ms
    query = ServiceHistoryQuery("0" * 16, name, from_ms, from_ms + HOURS * HOUR_MS - 1, 0)
    return asyncio.run(read_history(own_periods(journal), query, existing, shift_ms))


def memory_mib(history: ServiceHistory) -> list[float | None]:
    return [None if hour is None else hour.mem_bytes / MIB for hour in history.hours]


def test_every_minute_counts_once_despite_stops_kills_and_clock_jumps(
    tmp_path: Path, rng: random.Random
) -> None:
    expected: list[list[int]] = [[] for _ in range(HOURS)]
    number = 0
    for _ in range(8):
        with Journal(tmp_path / "journal.db", ME) as journal:
            recorder = ServiceRecorder(journal)
            for _ in range(rng.randrange(20, 80)):
                number += rng.randrange(-200, 200) if rng.random() < 0.15 else 1
                number %= HOURS * 60
                mib = rng.randrange(1, 900)
                is_running = rng.random() < 0.8
                recorder.add(minute(number, {"container:app": mib} if is_running else {}))
                if is_running:
                    expected[number // 60].append(mib)
            if rng.random() < 0.5:  # otherwise the agent was killed
                recorder.close()
    with Journal(tmp_path / "journal.db", ME) as journal:
        history = read(journal, "app")
    for hour, sizes in zip(history.hours, expected, strict=True):
        assert (hour is None) == (not sizes)
        if hour is not None:
            assert hour.mem_bytes / MIB == pytest.approx(statistics.mean(sizes), abs=0.04)
            assert hour.cpu == pytest.approx(statistics.mean(sizes) / 1000, abs=2e-5)
            assert (hour.mem_most_bytes, hour.cpu_most) == (max(sizes) * MIB, max(sizes) / 1000)


def test_full_disk_hides_no_hour_and_loses_none(journal: Journal) -> None:
    recorder = ServiceRecorder(journal)
    recorder.add(minute(0, {"daemon:app": 1}))
    journal.flush()
    disk = Failing(journal._file.writer.db)
    journal._file.writer.db = disk
    recorder.add(minute(60, {"daemon:app": 2}))
    recorder.add(minute(180, {"daemon:app": 3}))
    for is_full in (True, False):
        disk.failing = is_full
        journal.flush()
        assert journal.failing == is_full
        assert memory_mib(read(journal, "app")) == [1, 2, None, 3, None, None]


def test_short_lived_services_do_not_displace_a_small_permanent_one(journal: Journal) -> None:
    recorder = ServiceRecorder(journal)
    keys = set()
    for number in range(20):
        services = {f"container:job-{number}-{job}": 10 for job in range(100)} | {"unit:cron.service": 2}
        keys.update(services)
        recorder.add(minute(number, services))
    (packed,) = own_periods(journal)
    stored = unpack(packed, keys).services
    assert len(stored) == SERVICES_MAX
    assert stored["unit:cron.service"].seconds == 20 * 60


def test_recorded_names_resolve_like_those_of_existing_services(journal: Journal) -> None:
    keys = ("daemon:web", "unit:web.service", "unit:db.service", "container:db", "unit:nginx.service")
    ServiceRecorder(journal).add(minute(1, dict.fromkeys(keys, 1)))
    kinds = {
        "web": "daemon",
        "unit:web": "unit",
        "nginx": "unit",
        "db.service": "unit",
        "container:db": "container",
    }
    assert {name: read(journal, name).kind for name in kinds} == kinds
    for name, code in {"db": "ambiguous", "container:nginx": "unknown", "ngin": "unknown"}.items():
        with pytest.raises(Refused) as caught:
            read(journal, name)
        assert caught.value.code == code
    assert read(journal, "db", FoundService("container", "db")).kind == "container"
    assert read(journal, "new", FoundService("container", "new")).hours == [None] * HOURS


def test_times_are_reported_by_the_clock_of_the_caller(journal: Journal) -> None:
    ServiceRecorder(journal).add(minute(61, {"daemon:app": 5}))
    history = read(journal, "app", shift_ms=90 * 60_000)
    assert memory_mib(history)[:3] == [None, 5, None]
    assert (history.from_ms, history.last_ms) == (START_MS - 90 * 60_000, START_MS - 29 * 60_000)


def test_invalid_records_are_skipped(journal: Journal) -> None:
    journal.append(SERVICES_KIND, {"columns": 7})
    journal.append(SERVICES_KIND, {"from_ms": START_MS, "to_ms": START_MS, "columns": b"not compressed"})
    ServiceRecorder(journal).add(minute(1, {"daemon:app": 5}))
    assert memory_mib(read(journal, "app"))[0] == 5
