"""The level of a node's version, also of those versions that report none."""

from __future__ import annotations

import msgspec
import pytest

from discovery.levels import JOBS, LEVEL, level_of, supports, too_old
from discovery.member import Record
from tests.discovery.test_member import record


@pytest.mark.parametrize(
    ("last_field", "level"), [("reason", 1), ("tells", 2), ("workstation", 3), ("level", LEVEL)]
)
def test_level_of_a_record_follows_from_the_fields_that_its_version_sends(
    last_field: str, level: int
) -> None:
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(record(fresh=True, back_within_s=0, level=LEVEL)))
    sent = msgspec.msgpack.encode(fields[: Record.__struct_fields__.index(last_field) + 1])
    received = msgspec.msgpack.decode(sent, type=Record)
    assert level_of(received) == level
    assert supports(received, JOBS) is (level >= 3)


def test_level_of_a_row_is_derived_where_the_agent_reports_none() -> None:
    rows = [{}, {"fresh": True, "workstation": None}, {"workstation": False, "level": None}, {"level": 5}]
    assert [level_of(row) for row in rows] == [1, 2, 3, 5]


def test_too_old_names_some_nodes_and_counts_the_rest() -> None:
    assert too_old("a") == "a runs an older version that can't do this; upgrade its host with `qd deploy`"
    assert too_old(*"jihgfedcba", to="read it").startswith(
        "a, b, c, d, e, f, g, h and 2 more run an older version that can't read it; upgrade their hosts"
    )
