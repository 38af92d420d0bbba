"""Tests of the selection of nodes by names and filters, against an agent that also sees another mesh."""

from collections.abc import Iterator
from typing import Any

import pytest

from agent.system.home import Home
from tests.tui.cli.run_qd import Qd, one_line
from tests.tui.fake_agent import CannedAgent, row
from tui.cli.targets import is_term

BROKERS = ["alpha.broker.b1", "alpha.broker.b2"]


class TwoMeshes(CannedAgent):
    """A fake agent that sees the nodes of its own mesh and of another one."""

    def __init__(self, home: Home) -> None:
        super().__init__(home, "alpha.gateway.aaaaaa")
        self.rows += [
            row("alpha.broker.b1", "b1" * 8),
            row("alpha.broker.b2", "b2" * 8),
            row("alpha.compute.c1", "c1" * 8, kind="compute"),
            row("alpha.console.s1", "51" * 8, kind="console"),
            row("alpha.compute.mine", "77" * 8, kind="compute", workstation=True),
            row("beta.compute.x1", "e1" * 8, kind="compute", mesh="beta"),
            row("beta.compute.x2", "e2" * 8, kind="compute", mesh="beta"),
        ]
        self.asked: list[dict[str, Any]] = []
        self.more_methods = {"nodes": self._both, "processes": self._processes}

    async def _both(self, link: Any, params) -> Any:
        rows = [row for row in self.rows if params.get("mesh") in (None, row["mesh"])]
        away = {"count": sum(bool(row.get("away")) for row in rows), "named": []}
        rows = [row for row in rows if params.get("all") or not row.get("away")]
        yield {"rows": rows, "answered_by": self.name, "meshes": ["alpha", "beta"], "away": away}

    async def _processes(self, link: Any, params) -> Any:
        self.asked.append(params)
        yield {"rows": [], "silent": [], "notes": [], "answered_by": self.name}


@pytest.fixture
def seen(home: Home) -> Iterator[TwoMeshes]:
    with TwoMeshes(home) as running:
        yield running


@pytest.mark.parametrize(
    ("words", "targets"),
    [
        (["drain", "state:alive"], [*BROKERS, "alpha.compute.c1", "alpha.gateway.aaaaaa"]),
        (["resume", "kind:compute"], ["alpha.compute.c1"]),
        (["maintenance", "enter", "kind:compute"], ["alpha.compute.c1"]),
        (["update", "--at-once", "!kind:compute", "kind:broker"], BROKERS),
        (["cordon", "kind:console"], ["alpha.console.s1"]),
        (["cordon", "alpha.console.s1", "alpha.compute.c1"], ["alpha.console.s1", "alpha.compute.c1"]),
        (["cordon", "alpha.compute.mine", "state:alive"], ["alpha.compute.mine"]),
        (["cordon", "--mesh", "beta", "kind:compute"], ["beta.compute.x1", "beta.compute.x2"]),
    ],
)
def test_filter_selects_the_hosts_of_one_mesh(
    seen: TwoMeshes, qd: Qd, words: list[str], targets: list[str]
) -> None:
    assert [result["target"] for result in qd.json(*words)] == targets
    assert len(seen.ops) == len(targets)


@pytest.mark.parametrize("words", [["drain", "kind:compute"], ["drain", "--dry-run", "kind:compute"]])
@pytest.mark.slow_variants
def test_nodes_of_other_meshes_that_match_are_named(seen: TwoMeshes, qd: Qd, words: list[str]) -> None:
    assert qd(*words) == 0
    assert "beta.compute.x1, beta.compute.x2 of mesh beta" in qd.err and "--mesh beta" in qd.err
    seen.rows += [row(f"beta.compute.y{at}", f"{at:016x}", kind="compute", mesh="beta") for at in range(9)]
    qd("drain", "kind:compute")
    assert "11 nodes of mesh beta" in qd.err
    for mesh_was_meant in (["--mesh", "alpha", "kind:compute"], ["alpha.compute.c1"]):
        qd("drain", *mesh_was_meant)
        assert "beta" not in qd.err


def test_offline_hosts_that_match_are_named_and_skipped(seen: TwoMeshes, qd: Qd) -> None:
    seen.rows += [
        row("nas", "f1" * 8, kind="compute", state="leaving", away=True),
        row("queue", "f2" * 8, kind="broker", state="dead", away=True),
    ]
    assert qd("drain", "kind:compute") == 0
    assert "drain: the selection skips offline hosts: nas\n" in qd.err
    assert len(seen.ops) == 1
    assert qd("drain", "state:alive") == 0
    assert "offline" not in qd.err
    assert qd("drain", "node:queue") == 2
    assert "no node is selected; the selection skips offline hosts: queue" in one_line(qd.err)


ALL_HOSTS = [*BROKERS, "alpha.compute.c1", "alpha.gateway.aaaaaa"]


@pytest.mark.parametrize(
    ("words", "targets"),
    [
        (["cordon", "all"], ALL_HOSTS),
        (["kill", "all"], ALL_HOSTS),
        (["cordon", "all", "kind:broker"], BROKERS),
        (["cordon", "all", "alpha.compute.mine"], sorted([*ALL_HOSTS, "alpha.compute.mine"])),
        (["cordon", "--mesh", "beta", "all"], ["beta.compute.x1", "beta.compute.x2"]),
    ],
)
def test_all_selects_every_host_of_the_mesh_but_no_console_or_workstation(seen, qd, words, targets):
    assert [result["target"] for result in qd.json(*words)] == targets


def test_all_names_the_offline_hosts(seen, qd):
    seen.rows.append(row("nas", "f1" * 8, state="leaving", away=True))
    assert qd("cordon", "all") == 0
    assert "skips offline hosts: nas" in qd.err


@pytest.mark.parametrize(
    ("hosts", "queued"), [("all", ["nas"]), ("all kind:compute", []), ("kind:broker", [])]
)
def test_all_with_when_back_queues_for_the_offline_hosts(seen, qd, hosts, queued):
    seen.rows.append(row("nas", "f1" * 8, state="leaving", away=True))
    results = qd.json("cordon", "--when-back", *hosts.split())
    assert [result["target"] for result in results if result["state"] == "waiting"] == queued


def test_silence_of_all_covers_every_host(seen, qd):
    assert qd("silence", "all", "--for", "1h") == 0
    assert [op["args"]["locator"] for op in seen.ops] == ["fleet !kind:console"]


def test_all_names_only_the_unselected_hosts_of_other_meshes(seen, qd):
    qd("cordon", "--dry-run", "all", "beta.compute.x1")
    assert "also matches beta.compute.x2 of mesh beta" in qd.err
    qd("restart", "--dry-run", "all/nginx")
    assert "also matches beta.compute.x1, beta.compute.x2 of mesh beta" in qd.err


@pytest.mark.parametrize(
    ("response", "state", "continues"),
    [
        pytest.param({"result": "done", "state": "running"}, "running", True, id="unit restarted"),
        pytest.param({"result": "done", "state": "running"}, "failed", False, id="unit crashes later"),
        pytest.param({"result": "refused", "code": "failed"}, "failed", False, id="unit failed"),
        pytest.param({"result": "refused", "code": "elsewhere"}, "stopped", True, id="not on this host"),
        pytest.param({"result": "accepted"}, "running", True, id="daemon returns"),
        pytest.param({"result": "accepted"}, "backing_off", False, id="daemon crashes"),
    ],
)
@pytest.mark.parametrize("verb", ["restart", "reload"])
def test_next_host_has_its_turn_only_if_the_service_is_back(
    seen, qd, monkeypatch, verb, response, state, continues
):
    monkeypatch.setattr("tui.ops.service_wait.WATCH_S", 0.1)
    monkeypatch.setattr("tui.ops.service_wait.MIN_UPTIME_S", 0)
    seen.daemons.append({"node": BROKERS[0], "name": "nginx", "state": state})
    seen.on_op = lambda op: {"op_id": op["op_id"], "state": "restarting", **response}
    status = qd(verb, *(f"{host}/nginx" for host in BROKERS))
    assert len(seen.ops) == (2 if continues else 1)
    assert continues or (status == 1 and f"not tried, because {BROKERS[0]}/nginx failed" in qd.err)


def test_preview_of_a_service_says_that_its_host_is_dead(seen, qd):
    seen.rows.append(row("nas", "f1" * 8, state="dead"))
    qd("restart", "--dry-run", "nas/nginx")
    assert "its host can't be reached (dead)" in qd.out


@pytest.mark.parametrize("selector", ["tag.role=db,!db-2", "node=db-*,!db-2", "node=db-1,db-2, !node=db-2"])
def test_exclusion_after_a_comma_spares_its_host(seen, qd, selector):
    seen.rows += [row(f"db-{number}", f"f{number}" * 8, tags={"role": "db"}) for number in (1, 2)]
    assert [result["target"] for result in qd.json("cordon", selector)] == ["db-1"]


def test_exclusion_of_an_unknown_host_is_refused(seen, qd):
    assert qd("cordon", "--dry-run", "all", "!node=alpha.compute.c1,web-22") == 2
    assert "excludes 'web-22', but no host" in qd.err
    assert qd.err.count("excludes") == 1


@pytest.mark.parametrize(
    ("exclusion", "error"),
    [
        ("!db1", "no host has that name"),
        ("!tag.role=DB", "did you mean tag.role=db?"),
        ("!tag.role=dbb", "did you mean tag.role=db?"),
        ("!tag.rol=db", "did you mean tag.role?"),
        ("!state:daed", 'state is never "daed"'),
        ("!db-1", ""),
        ("!tag.role=db", ""),
        ("!tag.role=cache", ""),
        ("!tag.hold=yes", ""),
        ("!state:leaving", ""),
    ],
)
def test_misspelt_exclusion_is_refused(seen, qd, exclusion, error):
    seen.rows.append(row("db-1", "f1" * 8, tags={"role": "db"}))
    assert qd("cordon", "--dry-run", "all", exclusion) == (2 if error else 0)
    assert error in qd.err


def test_host_named_all_wins(seen, qd):
    seen.rows += [row("all", "f1" * 8), row("allegro", "f2" * 8)]
    assert [result["target"] for result in qd.json("cordon", "all")] == ["all"]


@pytest.mark.parametrize("is_away", [False, True])
@pytest.mark.parametrize(
    "words",
    [["cordon", "all"], ["cordon", "--when-back", "all"], ["reboot", "all"], ["restart", "all/nginx"]],
)
def test_change_is_refused_if_all_begins_the_name_of_a_host(seen, qd, words, is_away):
    seen.rows.append(row("allegro", "f2" * 8, away=is_away))
    assert qd(*words, "-y") == 2
    assert "allegro" in one_line(qd.err) and "'!kind:console'" in qd.err
    assert seen.ops == []


def test_way_out_of_an_ambiguous_all_selects_every_host(seen, qd):
    seen.rows.append(row("allegro", "f2" * 8))
    assert [result["target"] for result in qd.json("cordon", "!kind:console")] == ["allegro", *ALL_HOSTS]


def test_preview_by_kind_names_the_hosts_of_other_kinds(seen, qd):
    assert qd("drain", "--dry-run", "kind:broker") == 0
    assert "left out: alpha.compute.c1 (compute), alpha.gateway.aaaaaa (gateway); `all`" in qd.err
    assert qd("drain", "--dry-run", "all") == 0
    assert "left out" not in qd.err


@pytest.mark.parametrize("verb", ["kill", "forget"])
def test_command_that_cannot_be_undone_takes_names_only(seen: TwoMeshes, qd: Qd, verb: str) -> None:
    assert qd(verb, "state:alive") == 2
    assert "not filters" in one_line(qd.err) and seen.ops == []


@pytest.mark.parametrize(("term", "why"), [("knid:compute", "kind"), ("kind:nosuch", "no node is selected")])
def test_filter_that_selects_nothing_is_bad_usage(seen: TwoMeshes, qd: Qd, term: str, why: str) -> None:
    assert qd("drain", term) == 2 and why in one_line(qd.err) and seen.ops == []


@pytest.mark.parametrize("name", ["alpha.compute.mine", "alpha.console.s1"])
def test_node_that_filters_leave_out_is_named_if_nothing_else_matches(
    seen: TwoMeshes, qd: Qd, name: str
) -> None:
    assert qd("drain", f"name:{name}") == 2 and seen.ops == []
    assert "no node is selected; filters exclude" in one_line(qd.err) and f"select {name} by name" in qd.err


def test_top_lists_processes_of_the_nodes_that_a_filter_selects(seen: TwoMeshes, qd: Qd) -> None:
    assert qd("top", "kind:broker", "--json") == 0
    assert [sorted(params["nodes"]) for params in seen.asked] == [["b1" * 8, "b2" * 8]]


def test_node_that_boots_is_waited_for(seen: TwoMeshes, qd: Qd) -> None:
    assert qd("node", "alpha.broker.b1", "--wait", "alive") == 0
    assert qd("node", "alpha.broker.b1", "--wait", "drained", "--timeout", "200ms") == 5
    assert "alpha.broker.b1: not drained within 0.2 s" in one_line(qd.err)
    assert qd("node", "nosuch", "--wait", "alive") == 2


@pytest.mark.parametrize(
    ("word", "is_filter"),
    [
        ("kind:compute", True),
        ("cpu>9", True),
        ("fe80::1%eth0", False),
        ("root@fd00::5", False),
        ("web-1", False),
    ],
)
def test_ipv6_address_is_no_filter(word: str, is_filter: bool) -> None:
    assert is_term(word) is is_filter
