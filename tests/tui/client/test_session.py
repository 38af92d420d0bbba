"""Tests what the console makes of the frames of a host that stands in for its own node."""

from types import SimpleNamespace

from agent.views.fleet.fleet_state import Fleet
from agent.views.fleet.node_row import node_marks
from agent.views.status.status_lines import data_age_text
from tui.client.session import mark_connected_host

HOST = {"id": "01", "name": "web-1", "mesh": "lab", "kind": "compute", "state": "alive"}
OWN = {**HOST, "id": "02", "name": "lab.console.02", "kind": "console"}


def test_host_is_marked_as_connected_and_not_as_you() -> None:
    client = SimpleNamespace(id="01", own_id=None, through="ssh web-1")
    fleet = Fleet()
    fleet.fold(mark_connected_host({"full": True, "me": HOST, "rows": [HOST, OWN]}, client), 0.0)
    marks = {row.name: [word for word, _, _ in node_marks(row, fleet.my_id)] for row in fleet.rows.values()}
    assert marks == {"web-1": ["connected by ssh"], "lab.console.02": []}


def test_data_is_as_old_as_the_last_answer_of_a_host() -> None:
    fleet = Fleet()
    fleet.fold({"full": True, "me": OWN, "rows": [HOST, OWN], "unheard_ms": 4_000}, 10.0)
    assert data_age_text(fleet, 11.0) == "data shown is 5s old"
    fleet.fold({"rows": [HOST], "unheard_ms": None}, 12.0)
    assert fleet.silence_ms(12.0) == 0
