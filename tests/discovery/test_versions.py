"""Tests what a node of another version may do."""

import time
import tomllib

import pytest

from discovery import versions
from discovery.errors import Refused
from discovery.versions import HEAD_START_MS, LEVEL, OLDEST_PEER_LEVEL
from tests.discovery.test_member import record
from tests.stored.releases import COMMITS, ROOT


def test_each_minor_release_raises_the_level_and_so_the_head_start() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    minor_releases = len({number.rpartition(".")[0] for number in (*COMMITS, version)})
    assert (minor_releases, minor_releases - 1) == (LEVEL, OLDEST_PEER_LEVEL)
    assert 0 < HEAD_START_MS < time.time() * 1000 / 2, "a backdated start must stay well after 1970"


@pytest.mark.parametrize(
    ("level", "is_same", "is_too_old"),
    [
        (0, False, True),
        (OLDEST_PEER_LEVEL - 1, False, True),
        (OLDEST_PEER_LEVEL, False, False),
        (LEVEL, True, False),
        (LEVEL + 1, False, False),
    ],
)
def test_records_and_rows_are_classified_by_level(level: int, is_same: bool, is_too_old: bool) -> None:
    for node in (record(level=level), {"level": level}):
        assert (versions.runs_this_version(node), versions.is_too_old(node)) == (is_same, is_too_old)


def test_row_without_a_level_is_too_old() -> None:
    assert versions.is_too_old({}) and versions.is_too_old({"level": None})


def test_release_is_too_old_by_its_number() -> None:
    numbers = ("0.1.0", "0.7.3", "0.8.0", "0.10.0", "1.0.0")
    assert [number for number in numbers if versions.is_too_old_release(number)] == ["0.1.0", "0.7.3"]


def test_hosts_of_another_version_are_named_in_the_refusal() -> None:
    current = record(name="web-1", level=LEVEL)
    versions.require_one_version([current])
    others = [record(name="web-3", level=LEVEL + 1), {"name": "web-2", "level": LEVEL - 1}]
    with pytest.raises(Refused, match=r"web-2.*web-3 run another version") as refused:
        versions.require_one_version([current, *others])
    assert refused.value.code == "old_build" and "web-1" not in refused.value.sentence


@pytest.mark.parametrize(
    ("fields", "gets_them_after_removal"),
    [
        ({"level": LEVEL}, True),
        ({"level": LEVEL - 1}, False),
        ({"level": LEVEL + 1}, False),
        ({"level": LEVEL - 1, "workstation": True}, True),
        ({"level": LEVEL - 1, "kind": "console"}, True),
    ],
)
def test_only_hosts_of_another_version_lose_new_secrets_by_a_removal(fields, gets_them_after_removal) -> None:
    node = record(**fields)
    assert versions.may_get_new_secrets(node, after_removal=False)
    assert versions.may_get_new_secrets(node, after_removal=True) == gets_them_after_removal


@pytest.mark.parametrize(
    ("agent", "node", "expected"),
    [(LEVEL, LEVEL, True), (LEVEL, LEVEL - 1, True), (LEVEL - 1, LEVEL - 1, True), (LEVEL - 1, LEVEL, False)],
)
def test_agent_of_the_previous_release_passes_access_only_to_its_own_version(agent, node, expected) -> None:
    assert versions.passes_access_to({"level": agent}, {"level": node}) == expected
