"""Differences between two specs, as text and as JSON."""

from typing import Any

import msgspec
from msgspec.structs import replace

from agent.programs.reconciler.daemon_state import same_process
from agent.programs.supervisor.run_files import fingerprint_of
from agent.spec.diff import Change, changes_text, diff_specs
from agent.spec.parser import read_spec
from agent.spec.placement import Candidate
from agent.spec.resources import Capacity
from agent.spec.spec_file import RESTARTING_KEYS, ControlHooks, DaemonSpec, FleetSpec, HealthCheck, Resources

NODES = [Candidate(n, f"n{n}", "compute", {"zone": "ab"[n % 2]}) for n in range(1, 5)]
OLD = """\
[[daemon]]
name = "web"
command = ["web"]
all = true
env = { PORT = "80", SECRET = "s" }
[[daemon]]
name = "same"
command = ["x"]
all = true
on = "tag.zone=a"
[[daemon]]
name = "gone"
command = ["x"]
all = true
on = "node=n1"
[[chain]]
name = "orders"
"""
NEW = """\
[[daemon]]
name = "web"
command = ["web", "-v"]
all = true
env = { PORT = "81", SECRET = "s" }
health.tcp = 81
[[daemon]]
name = "same"
command = ["x"]
all = true
on = "tag.zone=a"
[[daemon]]
name = "new"
command = ["x"]
count = 5
on = "tag.zone=b"
[[chain]]
name = "orders"
replicas = 5
[[artifact]]
name = "model"
"""


def restarts(old: DaemonSpec, new: DaemonSpec) -> bool:
    """Returns True if a process started by `old` must be replaced to match `new`."""
    return any(getattr(old, key) != getattr(new, key) for key in RESTARTING_KEYS)


def test_entries_are_added_removed_changed_by_key_or_unchanged() -> None:
    found = diff_specs(read_spec(OLD), read_spec(NEW), NODES)
    assert [(e.table, e.name, e.what) for e in found.entries] == [
        ("daemon", "gone", "removed"),
        ("daemon", "new", "added"),
        ("daemon", "same", "unchanged"),
        ("daemon", "web", "changed"),
        ("chain", "orders", "changed"),
        ("artifact", "model", "added"),
    ]
    web = next(e for e in found.entries if e.name == "web")
    assert (
        Change("env.PORT", "80", "81") in web.changes
        and Change("command", ["web"], ["web", "-v"]) in web.changes
    )
    assert Change("health.tcp", None, "127.0.0.1:81") in web.changes
    assert not any(c.key == "env.SECRET" for c in web.changes)


def test_nodes_start_stop_and_restart_the_changed_daemons() -> None:
    found = diff_specs(read_spec(OLD), read_spec(NEW), NODES)
    acts = {n.name: (n.starts, n.stops, n.restarts) for n in found.nodes}
    assert acts == {
        "n1": (("new",), ("gone",), ("web",)),
        "n2": ((), (), ("web",)),
        "n3": (("new",), (), ("web",)),
        "n4": ((), (), ("web",)),
    }
    assert [str(s) for s in found.shortfalls] == ["new: 5 wanted, 2 nodes can run it"]
    assert found.placed["new"] == ("n1", "n3")


def test_lines_list_entries_nodes_and_shortfalls_in_order() -> None:
    assert diff_specs(read_spec(OLD), read_spec(NEW), NODES).lines() == [
        "- daemon gone",
        "+ daemon new on n1, n3",
        "~ daemon web on n1, n2, n3, n4",
        '    command: ["web"] → ["web","-v"]',
        "    env.PORT: 80 → 81",
        "    health.tcp: none → 127.0.0.1:81",
        "    health.interval_s: none → 10.0",
        "    health.timeout_s: none → 5.0",
        "~ chain orders",
        "    replicas: 3 → 5",
        "+ artifact model",
        "= 1 unchanged",
        "@ n1: starts new; stops gone; restarts web",
        "@ n2: restarts web",
        "@ n3: starts new; restarts web",
        "@ n4: restarts web",
        "! new: 5 wanted, 2 nodes can run it",
    ]


def test_long_value_is_cut_around_the_part_that_changed() -> None:
    def line(old: str, new: str) -> str:
        before, after = (
            read_spec(f'[[daemon]]\nname = "web"\ncommand = ["web"]\nenv = {{ ARGS = "{text}" }}\n')
            for text in (old, new)
        )
        return next(line for line in diff_specs(before, after, NODES).lines() if "ARGS" in line).strip()

    same, shown = "x" * 100, "x" * 20
    assert line(f"{same}1{same}", f"{same}22{same}") == f"env.ARGS: …{shown}1{shown}… → …{shown}22{shown}…"
    assert line(same, f"{same}x -v") == f"env.ARGS: …{shown} → …{shown}x -v"
    assert line(f"1{same}1", f"2{same}2") == f"env.ARGS: 1{same}1 → 2{same}2"


def test_document_is_json_with_every_key() -> None:
    document = diff_specs(read_spec(OLD), read_spec(NEW), NODES).document()
    again = msgspec.json.decode(msgspec.json.encode(document))
    assert again == document
    printed = {"added", "removed", "changed", "unchanged", "nodes", "shortfalls", "placed", "held", "stopped"}
    assert set(document) == printed | {"windows"}
    assert document["nodes"][0] == {
        "node": "n1",
        "id": "0000000000000001",
        "starts": ["new"],
        "stops": ["gone"],
        "restarts": ["web"],
        "adopts": [],
        "leaves": [],
    }


def test_resources_and_held_daemons_are_shown() -> None:
    nodes = [replace(c, capacity=Capacity(2000, (c.id * 512) << 20)) for c in NODES[:2]]
    entry = '[[daemon]]\nname = "{}"\ncommand = ["x"]\n{}\nresources = {{ {} }}\n'
    old = read_spec(entry.format("web", "all = true", 'cpu = 1, memory = "256M"'))
    new = read_spec(
        entry.format("web", "all = true", 'cpu = 1, memory = "768M"')
        + entry.format("db", "count = 2", "cpu = 1.5")
        + entry.format("log", 'on = "node=n2"', "cpu = 0.5, memory = 1048576")
    )
    found = diff_specs(old, new, nodes)
    assert found.lines() == [
        "+ daemon db on n1, needs 1.5 cores",
        "+ daemon log on n2, needs 0.5 cores and 1M memory",
        "~ daemon web on n2",
        "    resources.memory: 256M → 768M",
        "@ n1: starts db; stops web",
        "@ n2: starts log",
        "! web: held back on n1: needs 768M memory, 512M free of 512M",
        "! db: 2 wanted, 1 node can run it; n2 needs 1.5 cores, 0.5 free of 2",
    ]
    document = found.document()
    assert document["held"] == {
        "db": {"n2": "needs 1.5 cores, 0.5 free of 2"},
        "web": {"n1": "needs 768M memory, 512M free of 512M"},
    }
    assert document["shortfalls"][0]["reason"] == "n2 needs 1.5 cores, 0.5 free of 2"
    assert not restarts(old.daemon[0], new.daemon[0])


def test_daemon_stopped_by_an_operator_stays_stopped_and_is_not_replaced() -> None:
    once = '[[daemon]]\nname = "once"\ncommand = ["x"]\ncount = 1\n'
    new = read_spec(once + '[[daemon]]\nname = "each"\ncommand = ["x"]\nall = true\n')
    away = [replace(c, eligible=c.id != 3) for c in NODES]
    stopped = {"once": {3: "ops1"}, "each": {1: "ops1", 9: "ops1"}}
    for view in (away, [c for c in away if c.eligible]):
        found = diff_specs(read_spec("daemon = []"), new, view, stopped)
        assert {n.name: n.starts for n in found.nodes} == {"n2": ("each",), "n4": ("each",)}
        where = "n3" if len(view) == 4 else "0000000000000003"
        assert found.stopped == {"once": {where: "ops1"}, "each": {"n1": "ops1"}}
        assert f"! once: stays stopped on {where}, by ops1" in found.lines()


def test_same_spec_changes_nothing() -> None:
    found = diff_specs(read_spec(NEW), read_spec(NEW), NODES)
    assert not found.changed and found.nodes == () and found.lines()[0] == "= 5 unchanged"


def test_key_that_applies_to_a_running_process_restarts_nothing() -> None:
    old = FleetSpec(daemon=[DaemonSpec(name="web", command=["x"], all=True)])
    new = FleetSpec(daemon=[DaemonSpec(name="web", command=["x"], all=True, grace_s=5, stop_signal="SIGINT")])
    found = diff_specs(old, new, NODES)
    assert found.changed and found.nodes == () and not restarts(old.daemon[0], new.daemon[0])


def test_agent_restarts_exactly_the_forecast_daemons() -> None:
    old = DaemonSpec(name="web", command=["x"])
    changes: dict[str, Any] = {
        "command": ["y"],
        "entry_point": "e",
        "unit": "web.service",
        "container": "web",
        "env": {"A": "1"},
        "secrets": {"B": "db"},
        "cwd": "/",
        "user": "u",
        "readiness": "sd_notify",
        "watchdog_s": 5.0,
        "on": "kind=compute",
        "count": 2,
        "all": True,
        "stop_signal": "SIGINT",
        "grace_s": 3.0,
        "start_timeout_s": 5.0,
        "after": ["db"],
        "health": HealthCheck(tcp="127.0.0.1:80"),
        "restart_on_update": False,
        "copy_log": False,
        "snapshot": "host",
        "control": ControlHooks(drain_start="SIGUSR1"),
        "resources": Resources(cpu=1),
    }
    assert {"name", *changes} == set(DaemonSpec.__struct_fields__)
    for key, value in changes.items():
        new = replace(old, **{key: value})
        runs_on = same_process(fingerprint_of(old), fingerprint_of(new))
        assert restarts(old, new) is (key in RESTARTING_KEYS) is not runs_on, key


def test_adopted_unit_is_shown_as_adopted_or_left_with_a_warning_about_its_count() -> None:
    web = DaemonSpec(name="web", unit="nginx.service", all=True)
    nodes = NODES[:2]
    added = diff_specs(FleetSpec(), FleetSpec(daemon=[web]), nodes)
    removed = diff_specs(FleetSpec(daemon=[web]), FleetSpec(), nodes)
    assert [(n.adopts, n.starts) for n in added.nodes] == [(("web",), ())] * 2
    assert [(n.leaves, n.stops) for n in removed.nodes] == [(("web",), ())] * 2
    counted = diff_specs(
        FleetSpec(), FleetSpec(daemon=[DaemonSpec(name="web", unit="nginx.service", count=1)]), nodes
    )
    assert (
        "! web: nginx.service runs on 1 node, and is stopped on all other nodes that have it"
        in counted.lines()
    )


def test_changes_in_one_line_name_entries_and_not_their_keys() -> None:
    old, new = read_spec(OLD), read_spec(NEW)
    assert changes_text(old, new) == "changed web, chain orders; added new, artifact model; removed gone"
    assert changes_text(old, read_spec("# a comment\n" + OLD)) == "only comments or layout"


def test_entries_without_a_name_show_their_keys_and_a_new_order_of_hosts_is_a_change() -> None:
    everywhere = "[[host]]\ndisk_full = 80\n"
    databases = '[[host]]\non = "tag.role=db"\ndisk_full = 97\n'
    both = read_spec(everywhere + databases)
    added = diff_specs(read_spec(everywhere), both)
    assert added.lines() == ["+ host tag.role=db", "    disk_full: 97", "= 1 unchanged"]
    assert "    position: 1 → 2" in diff_specs(both, read_spec(databases + everywhere)).lines()
