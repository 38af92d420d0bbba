"""Every list takes hosts, a filter on its own columns, and `--since` if its rows have a time."""

import time

import click
import pytest

from agent.protocol.lists import LISTS
from tests.tui.cli.run_qd import one_line
from tests.tui.fake_agent import CannedAgent, row
from tui.cli.program import program

WEB, DB = "a1" * 8, "d1" * 8
HOUR_MS = 3_600_000
TIMES = {"at_ms", "started_at_ms", "made_at_ms"}
"""The fields that say when a row came about."""
HAS_TIME = {
    **{spec.command_name: not TIMES.isdisjoint(spec.fields) for spec in LISTS.values() if spec.command_name},
    "nodes": False,
    "meshes": False,
    "config": False,
    "alerts": True,
    "events": True,
    "audit": True,
}
del HAS_TIME["du"]  # lists one folder of one host


@pytest.mark.parametrize(("name", "has_time"), HAS_TIME.items())
def test_every_list_declares_the_same_arguments(name, has_time):
    command = program.get_command(click.Context(program), name)
    params = {param.name: param for param in command.params}
    assert params["words"].metavar == "[NODE|FILTER]..."
    assert ("since" in params) is has_time


def on(node, **fields):
    return {"node": node, "node_id": {"web": WEB, "db": DB}[node], "mesh": "alpha", **fields}


@pytest.fixture
def lists(home):
    now_ms = round(time.time() * 1000)
    rows = {
        "disks": [
            on("web", mount="/", state="ok"),
            on("web", mount="/srv", state="full"),
            on("db", mount="/var", state="full"),
        ],
        "services": [
            on("web", name="nginx.service", kind="unit", state="running"),
            on("db", name="shop", kind="container", state="failed"),
        ],
        "alerts": [
            on("web", id="a", name="old", state="firing", since_ms=5 * HOUR_MS),
            on("db", id="b", name="new", state="acked", since_ms=60_000),
        ],
        "checks": [{"name": name, "mesh": "alpha", "state": "up", "hosts": []} for name in ("blog", "shop")],
        "jobs": [
            {"id": "j1", "started_at_ms": now_ms - 5 * HOUR_MS, "state": "done", "hosts": [on("web")]},
            {"id": "j2", "started_at_ms": now_ms, "state": "failed", "hosts": [on("db")]},
        ],
    }

    agent = CannedAgent(home, "gate")
    agent.rows += [row("web", WEB, tags={"zone": "a"}), row("db", DB, state="degraded")]
    agent.serve_lists(rows)
    agent.failures = [
        on("web", at_ms=now_ms - 5 * HOUR_MS, source="unit", target="old"),
        on("db", at_ms=now_ms, source="daemon", target="new"),
    ]
    agent.events = [
        {"at_ms": now_ms - 5 * HOUR_MS, "kind": "node.joined", "node": "web", "id": WEB, "mesh": "alpha"},
        {"at_ms": now_ms, "kind": "node.dead", "node": "db", "id": DB, "mesh": "alpha"},
    ]
    with agent:
        yield agent


@pytest.mark.parametrize(
    ("line", "key", "expected"),
    [
        ("disks state:full", "mount", ["/srv", "/var"]),
        ("disks web state:full", "mount", ["/srv"]),
        ("disks tag.zone=a !state:full", "mount", ["/"]),
        ("disks state:degraded", "mount", ["/var"]),  # selects hosts
        ("disks all", "mount", ["/", "/srv", "/var"]),
        ("services kind:container", "name", ["shop"]),
        ("services name:nginx", "name", ["nginx.service"]),
        ("services name:db", "name", ["shop"]),  # selects hosts
        ("services unit:nginx", "name", ["nginx.service"]),
        ("nodes state:degraded", "name", ["db"]),
        ("hosts web db", "name", ["web", "db"]),
        ("nodes tag.zone=a", "name", ["web"]),
        ("alerts state:firing", "name", ["old"]),
        ("alerts db", "name", ["new"]),
        ("alerts tag.zone=a", "name", ["old"]),
        ("alerts --since 1h", "name", ["new"]),
        ("events kind:dead", "node", ["db"]),
        ("events web", "node", ["web"]),
        ("events --since 1h", "node", ["db"]),
        ("failures --since 1h", "target", ["new"]),
        ("failures source:unit", "target", ["old"]),
        ("failures /old/", "target", ["old"]),
        ("jobs web", "id", ["j1"]),
        ("jobs state:failed --since 1h", "id", ["j2"]),
        ("checks name:shop", "name", ["shop"]),
    ],
)
def test_words_select_hosts_and_rows(lists, qd, line, key, expected):
    assert [each[key] for each in qd.json(*line.split())] == expected


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("checks state:down", "none of 2 checks matches"),
        ("disks mount:/boot", "none of 3 disks matches"),
        ("nodes state:dead", "none of 3 nodes matches"),
        ("events kind:left", "none of 2 events matches"),
        ("alerts gate", "none of 2 alerts matches"),
    ],
)
def test_empty_result_of_a_filter_counts_the_other_rows(lists, qd, line, text):
    assert qd(*line.split()) == 0
    assert qd.out == f"{text}\n"
    assert qd.json(*line.split()) == []
    assert text in qd.err


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("disks stat:full", "did you mean state?"),
        ("alerts state:bogus", 'state is never "bogus"'),
        ("contacts ad phone ntfy://secret", "No such command"),
    ],
)
def test_word_that_fits_neither_hosts_nor_rows_is_refused(lists, qd, line, reason):
    assert qd(*line.split()) == 2
    assert reason in one_line(qd.err)
    assert "secret" not in qd.err


@pytest.mark.parametrize("line", ["disks sort:used", "nodes sort:-name"])
def test_sorting_is_not_ignored_silently(lists, qd, line):
    assert len(qd.json(*line.split())) == 3
    assert "has a fixed order; `qd view" in qd.err


def test_filter_of_the_services_view_finds_healthy_units(lists, qd, monkeypatch):
    monkeypatch.setattr("tui.cli.commands.monitor.show.is_for_script", lambda scope: False)
    assert qd("view", "services state:running") == 0
    assert "nginx" in qd.out


def test_other_spellings_of_subcommands_work(lists, qd):
    assert qd.json("checks", "show", "shop") == qd.json("check", "shop")
    assert qd("operators", "add", "--help") == 0
    assert "Grant a role to a public key" in qd.out
