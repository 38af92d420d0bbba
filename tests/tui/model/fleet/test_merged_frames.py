"""Tests of the one stream that the console gets from several meshes."""

from hypothesis import given
from hypothesis import strategies as st

from agent.views.fleet.fleet_state import Fleet
from agent.views.status.status_lines import counter_warnings
from agent.views.status.summary import fleet_problems, gap_notes, verdict
from tui.model.fleet.merged_frames import FrameMerger
from tui.model.fleet.merged_rows import MeshFailure

MESHES = ["lab", "shop", "barn"]


def host(mesh, number=1, state="alive"):
    return {
        "id": f"{mesh}-{number}",
        "name": f"web-{number}",
        "mesh": mesh,
        "kind": "compute",
        "state": state,
    }


def full(mesh, *rows, **more):
    return {"full": True, "me": host(mesh), "rows": list(rows), "meshes": [{"mesh": mesh}], **more}


class Screen:
    def __init__(self):
        self.merger = FrameMerger()
        self.fleet = Fleet()
        for mesh in ("lab", "shop"):
            self.merger.add(mesh, full(mesh, host(mesh)), 0.0)

    def states(self):
        self.fleet.fold(self.merger.take(MESHES, 0.0), 0.0)
        return {node: row.data["state"] for node, row in self.fleet.rows.items()}

    def verdict(self):
        self.states()
        return verdict(self.fleet, fleet_problems(self.fleet, [], 0.0))


def test_unreachable_mesh_keeps_its_hosts_and_is_a_problem_until_it_returns():
    screen = Screen()
    assert screen.verdict() == "2 hosts: all healthy"
    screen.merger.fail("lab", MeshFailure("unreachable", "no answer"), 0.0)
    assert screen.states() == {"lab-1": None, "shop-1": "alive"}
    assert screen.verdict() == "2 hosts: 1 problem"
    assert screen.fleet.mesh == "shop"
    screen.merger.add("lab", full("lab", host("lab")), 0.0)
    assert screen.verdict() == "2 hosts: all healthy"
    assert screen.fleet.mesh == "lab"


def test_site_behind_a_cut_link_is_unseen_only_after_the_own_connection_has_failed():
    screen = Screen()
    screen.merger.fail("barn", MeshFailure("connecting", ""), 0.0)
    lost_host = {**host("barn", state=None), "expired": True}
    meshes = [{"mesh": "lab"}, {"mesh": "barn", "expired": True}]
    screen.merger.add("lab", full("lab", host("lab"), lost_host, meshes=meshes), 0.0)
    assert "barn-1" not in screen.states()
    assert not screen.fleet.directory.rows["barn"].expired
    assert screen.verdict().endswith("not watched: mesh barn")
    screen.merger.fail("barn", MeshFailure("unreachable", "no answer"), 0.0)
    assert screen.states()["barn-1"] is None
    assert screen.fleet.directory.rows["barn"].expired


def test_mesh_that_refuses_the_key_is_named_as_not_watched():
    screen = Screen()
    screen.merger.fail("barn", MeshFailure("refused", "unknown key", [host("barn")]), 0.0)
    assert screen.verdict() == "3 hosts: all healthy, but not watched: mesh barn"


def test_unreachable_mesh_without_hosts_is_no_problem():
    screen = Screen()
    screen.merger.add("barn", full("barn", {**host("barn"), "kind": "console"}), 0.0)
    screen.merger.fail("barn", MeshFailure("unreachable", "no answer"), 0.0)
    assert "problem" not in screen.verdict()


def test_own_report_wins_and_the_directory_stands_in_for_it():
    screen = Screen()
    screen.merger.add("lab", {"rows": [host("shop", state="degraded")]}, 0.0)
    assert screen.states()["shop-1"] == "alive"
    screen.merger.fail("shop", MeshFailure("refused", "revoked"), 0.0)
    assert screen.states()["shop-1"] == "degraded"


def test_alerts_add_up_and_a_mesh_without_contacts_is_named():
    screen = Screen()
    screen.merger.add("lab", {"alerts": 1}, 0.0)
    screen.merger.add("shop", {"alerts": 2, "alert_gap": {"code": "no_contact"}}, 0.0)
    screen.states()
    [note] = gap_notes(screen.fleet)
    assert screen.fleet.firing == 3
    assert "`qd contacts add NAME URL --mesh shop`" in note


def test_console_only_mesh_needs_no_contact():
    screen = Screen()
    rows = [host("shop") | {"kind": "console"}]
    screen.merger.add("shop", {"rows": rows, "alert_gap": {"code": "no_contact"}}, 0.0)
    screen.states()
    assert gap_notes(screen.fleet) == []


def test_reconnect_delivers_missed_events_and_repeats_none():
    merger = FrameMerger()
    old, missed = ({"kind": "node.ready", "mesh": "lab", "at_ms": at_ms} for at_ms in (1, 2))
    merger.add("lab", full("lab", events=[old]), 0.0)
    assert merger.take(MESHES, 0.0)["events"] == [old]
    merger.add("lab", full("lab", events=[old, missed]), 0.0)
    assert merger.take(MESHES, 0.0)["events"] == [missed]


STEPS = st.tuples(
    st.sampled_from(["connect", "leave", "fail", "forget", "draw"]),
    st.sampled_from(MESHES[1:]),
    st.sets(st.integers(1, 4)),
)


@given(st.lists(STEPS, max_size=30))
def test_hosts_vanish_only_when_their_mesh_says_so_or_is_forgotten(steps):
    screen = Screen()
    hosts = {"lab": {1}, "shop": {1}, "barn": set()}
    live = {"lab", "shop"}
    for step, mesh, numbers in [*steps, ("draw", "", ())]:
        if step == "connect":
            screen.merger.add(mesh, full(mesh, *(host(mesh, number) for number in numbers)), 0.0)
            hosts[mesh] = set(numbers)
            live.add(mesh)
        elif step == "leave" and mesh in live:
            screen.merger.add(mesh, {"gone": [f"{mesh}-{number}" for number in numbers]}, 0.0)
            hosts[mesh] -= numbers
        elif step == "fail":
            screen.merger.fail(mesh, MeshFailure("unreachable", "no answer"), 0.0)
            live.discard(mesh)
        elif step == "forget":
            screen.merger.remove(mesh)
            hosts[mesh] = set()
            live.discard(mesh)
        elif step == "draw":
            assert screen.states() == {
                f"{name}-{number}": "alive" if name in live else None
                for name in hosts
                for number in hosts[name]
            }


def test_rows_beyond_the_limit_come_in_the_next_frame():
    merger = Screen().merger
    frames = [merger.take(MESHES, 0.0, max_rows=1) for _ in range(2)]
    assert [frame["rows"] for frame in frames] == [[host("lab")], [host("shop")]]
    assert [frame["more"] for frame in frames] == [True, False]


def test_rows_that_are_sent_again_keep_their_age():
    merger = FrameMerger()
    dead = {**host("lab", 2, "dead"), "since_ms": 1000}
    merger.add("lab", full("lab", dead), 0.0)
    merger.add("shop", full("shop", host("shop"), dead), 0.0)
    merger.take(MESHES, 0.0)
    merger.fail("shop", MeshFailure("connecting", ""), 20.0)
    merger.fail("shop", MeshFailure("unreachable", "no answer"), 30.0)
    ages = {row["id"]: row["since_ms"] for row in merger.take(MESHES, 40.0)["rows"]}
    assert ages == {"lab-2": 41_000, "shop-1": 40_000}


def test_row_of_the_connected_node_is_sent_again_after_a_failover():
    screen = Screen()
    screen.states()
    screen.merger.remove("lab")
    assert screen.merger.take(MESHES, 0.0)["rows"] == [host("shop")]


def test_notice_about_a_counter_names_the_agent_that_counted():
    screen = Screen()
    screen.merger.add("shop", full("shop", me=host("shop", 3), counters={"commit_failed": 10}), 0.0)
    screen.states()
    [(text, _)] = counter_warnings(screen.fleet.counters, screen.fleet.counted_by)
    assert text == "10 writes to disk failed on web-3"
