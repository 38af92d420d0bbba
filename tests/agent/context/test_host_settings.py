"""Tests of how `[[host]]` entries merge with a host's own settings, as `qd config` shows them."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from agent.context.host_settings import HostSettings
from agent.protocol.lists.listing import Query
from agent.protocol.settings.config import load
from agent.rpc.admin.setting_rows import setting_rows
from agent.rpc.doctor import unwatched
from agent.spec.parser import read_spec
from agent.spec.placement import Candidate

SPEC = """
host = [
    { ignore_services = ["a", "b"], disk_full = 80, back_within = "never" },
    { on = "tag.role=db", ignore_services = ["b", "c"], disk_full = 97.5 },
    { on = "tag.role=web", ignore_services = ["d"], disk_full = 50 },
]
"""


def effective(folder=None, **flags):
    settings = HostSettings(load({"mesh": "lab", **flags}, folder, {}))
    settings.update(read_spec(SPEC).host, Candidate(1, "db-1", "compute", {"role": "db"}))
    return {row.key: (row.value, row.source) for row in setting_rows(settings, {})}


def test_lists_are_merged_and_the_last_matching_value_wins():
    found = effective()
    assert found["ignore_services"] == (["a", "b", "c"], "spec")
    assert found["disk_full"] == (97.5, "spec")
    assert found["back_within"] == ("never", "spec")


def test_own_value_wins_even_if_it_equals_the_default(tmp_path):
    (tmp_path / "config.toml").write_text('back_within = "3m"\nignore_services = ["own"]')
    found = effective(tmp_path, disk_full="99")
    assert found["back_within"] == ("3m", "file")
    assert found["disk_full"] == (99, "flag")
    assert found["ignore_services"] == (["own", "a", "b", "c"], "file")


def test_host_below_admin_ignores_the_spec():
    assert effective(max_role="operate")["ignore_services"] == ([], "default")


@pytest.mark.parametrize(
    "flags",
    [
        {"backbone": ("nats://me:Sesame1@a.test:4222,you:Sesame2@b.test",)},
        {"backbone": ("tls://Sesame@a.test",)},
        {"update_command": "pip install -i https://me:Sesame@a.test/simple x"},
        {"update_command": "fetch --token 'open Sesame'"},
        {"reboot_command": "ipmitool -U me -P Sesame power cycle"},
    ],
)
def test_credentials_are_masked(flags):
    assert "Sesame" not in str(effective(**flags))


@pytest.mark.parametrize(("flags", "permille"), [({}, 975), ({"disk_budget": "90"}, None)])
def test_disk_full_is_tolerated_unless_the_host_has_its_own_budget(flags, permille):
    settings = HostSettings(load({"mesh": "lab", **flags}, None, {}))
    settings.update(read_spec(SPEC).host, Candidate(1, "db-1", "compute", {"role": "db"}))
    assert settings.tolerated_disk_permille == permille


def test_ignore_unwatched_follows_the_spec_without_a_restart():
    settings = HostSettings(load({"mesh": "lab"}, None, {}))
    sources = Mock(unread=lambda: [unwatched.UnreadSource("docker", "no answer")], twins=dict, waiting=dict)
    sources.refresh = AsyncMock()
    gaps = unwatched.Unwatched(Mock(host_settings=settings), Mock(), Mock(), Mock(), sources)

    def lost_with(patterns):
        spec = read_spec(f"[[host]]\nignore_unwatched = {patterns}")
        settings.update(spec.host, Candidate(1, "db-1", "compute", {}))
        return [row.subject for row in asyncio.run(gaps.own(Query(brief=True))).rows if row.lost]

    assert lost_with(["dock*"]) == []
    assert lost_with(["podman"]) == ["docker"]
