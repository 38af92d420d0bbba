"""Tests that the manual's tables of what isn't sent have every kind of note and hold."""

import ast
from pathlib import Path

import pytest

from agent.alerts.records import holds

ROOT = Path(__file__).parents[1]
SECTIONS = {"guides/alerts.md": "What notifies by default", "internals/delivery.md": "Held notifications"}
HOLDS = {name: hold for name, hold in vars(holds).items() if isinstance(hold, holds.Hold)}
NOTES = {
    "protocol/lists/chains.py:chain_problems": ["down to one copy"],
    "protocol/lists/checks.py:_RANKS": [],  # `check warning`
    "protocol/lists/checks.py:_base_problem": ["fewer times than", "never been reached", "no report yet"],
    "protocol/lists/daemons.py:_rank": ["noisy unit", "logs errors", "too few instances"],
    "protocol/lists/defects.py:defect_problems": ["in its own files"],
    "protocol/lists/disks.py:_rank": ["filling up"],
    "protocol/lists/failures.py:failure_problems": ["another failure is over"],
    "protocol/lists/hardware.py:device_problems": ["a device has a [warning]"],
    "protocol/lists/list_spec.py:problems": ["not understood"],
    "protocol/lists/unwatched.py:_rank": ["a source can't be read"],
    "host/services/containers/container_rows.py:describe": ["paused"],
    "host/services/expectations.py:_state_after_stop": [
        "you stopped",
        "for an unknown reason",
        "stays down after a reboot",
    ],
    "host/services/expectations.py:_state_while_stranded": ["has lost a dependency"],
    "host/services/expectations.py:with_verdict": ["a reload has failed"],
    "host/services/guests/guest_expectations.py:_with_condition": ["paused"],
    "host/services/systemd/timer_runs.py:_with_failure": ["a run of a frequent", "failed earlier"],
    "host/services/systemd/timer_watch.py:poll": ["an enabled timer is stopped"],
}
"""The rows of the table, by the function or constant that ranks a problem below an alert, or gives a service a note."""


@pytest.fixture(scope="module")
def table():
    lines = []
    for page, heading in SECTIONS.items():
        text = (ROOT / "docs" / page).read_text(encoding="utf-8")
        lines += text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0].lower().splitlines()
    return "\n".join(line for line in lines if line.startswith("|"))


@pytest.mark.parametrize("name", HOLDS)
def test_table_quotes_each_hold(table, name):
    reason = HOLDS[name].why.removesuffix("{}").removesuffix(" on ").strip() or "delivery has failed"
    assert reason.lower() in table


def makes_note(node):
    if isinstance(node, ast.Compare):
        return False  # Comparing ranks makes no note.
    if isinstance(node, ast.keyword) and node.arg == "note":
        return not isinstance(node.value, ast.Constant) or node.value.value is not None
    if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "Rank":
        return node.attr in ("NOTE", "WARNING")
    return any(map(makes_note, ast.iter_child_nodes(node)))


def sources_of_notes():
    agent = ROOT / "agent"
    for path in (*agent.glob("protocol/lists/*.py"), *agent.glob("host/services/**/*.py")):
        text = path.read_text(encoding="utf-8")
        for top in ast.parse(text).body if "note=" in text or "Rank." in text else ():
            for node in top.body if isinstance(top, ast.ClassDef) else [top]:
                if makes_note(node):
                    name = getattr(node, "name", None) or ast.unparse(node).split()[0]
                    yield f"{path.relative_to(agent)}:{name}"


def test_table_has_each_kind_of_note(table):
    assert set(sources_of_notes()) == NOTES.keys(), "make it notify, or add it to the table and to NOTES"
    assert [row for rows in NOTES.values() for row in rows if row not in table] == []
