"""Minutes of the largest services, written to records and found again."""

from types import SimpleNamespace
from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from agent.chain.journal.postmortem import VITALS_KIND
from agent.chain.journal.usage_records import KEY, Usage, UsageReader, UsageWriter
from discovery.time_units import MINUTE_MS

BEGIN_MS, MIB = 1_700_000_000_000, 1 << 20


def services_of(minute: int) -> list[Usage]:
    others = [
        Usage(f"service-{(minute // 7 + at) % 12}.service", 0.0125, (at + 1) * 90 * MIB) for at in range(7)
    ]
    return [Usage(f"backup-{minute // 10}", minute / 100, minute * MIB), *others]


def journal() -> list[Any]:
    """Returns the records of an hour. That of minute N is written 5 s after its end, and minute 33 is the busiest."""
    writer, found = UsageWriter(), []
    for minute in range(60):
        at_ms = BEGIN_MS + (minute + 1) * MINUTE_MS + 5000
        body = {"cpu": 0.9 if minute == 33 else 0.1, KEY: writer.encode(services_of(minute), 60, 5, at_ms)}
        found.append(SimpleNamespace(kind=VITALS_KIND, emitted_at_ms=at_ms, body=body))
    return found


def find(records: list[Any], minute: float, since: int | None = None) -> list[Usage] | None:
    reader = UsageReader(BEGIN_MS + round(minute * MINUTE_MS), since and BEGIN_MS + since * MINUTE_MS)
    for record in records:
        if reader.from_ms <= record.emitted_at_ms <= reader.to_ms:
            reader.add(record)
    return None if reader.best_match is None else reader.best_match.services


def test_each_minute_is_found_with_its_names_and_takes_few_bytes() -> None:
    records = journal()
    assert [find(records, minute + 0.5) for minute in range(60)] == [
        services_of(minute) for minute in range(60)
    ]
    assert sum(len(msgspec.msgpack.encode(record.body[KEY])) for record in records) < 60 * 80


def test_moment_just_after_the_last_record_gets_that_and_a_later_one_nothing() -> None:
    assert (find(journal(), 61), find(journal(), 62), find(journal(), -2)) == (services_of(59), None, None)


def test_span_gets_its_busiest_minute() -> None:
    assert find(journal(), 50, since=20) == services_of(33)


@given(st.sets(st.integers(0, 59)), st.integers(0, 59))
def test_lost_records_never_give_a_service_the_figures_of_another(lost: set[int], minute: int) -> None:
    found = find([record for at, record in enumerate(journal()) if at not in lost], minute + 0.5)
    assert found is None or found in [services_of(near) for near in range(minute - 2, minute + 3)]
