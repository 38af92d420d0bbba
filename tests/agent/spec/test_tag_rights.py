"""Tests of which tag changes bring programs or secrets of a spec onto a node."""

from typing import get_args

import msgspec
import pytest

from agent.checks.probers import Host
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from agent.spec.tag_rights import newly_matching_entries

WINDOW = 'schedule = "0 3 * * *"\ntimezone = "UTC"'
ENTRIES = [
    ("daemon", 'name = "x"\ncommand = ["true"]', ["daemon x"]),
    ("daemon", 'name = "x"\nunit = "nginx.service"', ["daemon x"]),
    ("check", 'name = "x"\ncommand = ["true"]', ["check x"]),
    ("check", 'name = "x"\ncommand = ["true"]\nenabled = false', ["check x"]),
    ("check", 'name = "x"\nurl = "https://shop.test"\nsecrets = { Authorization = "token" }', ["check x"]),
    ("patch", f'name = "x"\n{WINDOW}', ["patch window x"]),
    ("check", 'name = "x"\nurl = "https://shop.test"', []),
    ("check", 'name = "x"\nheartbeat = "1d"', []),
    ("host", 'ignore_services = ["x"]', []),
    ("route", 'to = ["phone"]', []),
    ("silence", f'{WINDOW}\nfor = "1h"', []),
]


def selecting(text: str, before: dict[str, str], after: dict[str, str]) -> list[str]:
    nodes = [Host(id=1, name="web-1", tags=tags) for tags in (before, after)]
    return newly_matching_entries(read_spec(text), *nodes)


@pytest.mark.parametrize(("table", "keys", "expected"), ENTRIES)
def test_entry_counts_if_it_runs_programs_or_uses_secrets(table: str, keys: str, expected: list[str]) -> None:
    assert selecting(f'[[{table}]]\n{keys}\non = "tag.role=db"', {}, {"role": "db"}) == expected


def test_every_table_with_a_selector_is_classified() -> None:
    tables = {field.name: get_args(field.type)[0] for field in msgspec.structs.fields(FleetSpec)}
    with_selector = {name for name, entry in tables.items() if "on" in entry.__struct_fields__}
    assert with_selector == {table for table, _, _ in ENTRIES}


@pytest.mark.parametrize(
    ("on", "before", "after", "is_new"),
    [
        ("tag.role=db", {"role": "web"}, {"role": "db"}, True),
        ("!tag.role=db", {"role": "db"}, {}, True),
        ("tag.role=db,tag.zone=a", {"zone": "a"}, {"role": "db", "zone": "a"}, True),
        ("tag.role=db,tag.zone=a", {}, {"role": "db"}, False),
        ("tag.role=db", {"role": "db"}, {"role": "db", "zone": "a"}, False),
        ("tag.role=db", {"role": "db"}, {}, False),
        ("", {}, {"role": "db"}, False),
    ],
)
def test_change_counts_only_if_the_selector_newly_matches(
    on: str, before: dict[str, str], after: dict[str, str], is_new: bool
) -> None:
    text = f'[[daemon]]\nname = "x"\ncommand = ["true"]\non = "{on}"'
    assert bool(selecting(text, before, after)) is is_new
