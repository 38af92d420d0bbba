"""Tests `qd deploy` on fake hosts: the order of its steps, and that an upgrade stops at the first host that fails."""

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent.mesh.admission.bootstrap import read_seeds
from agent.protocol.lists.nodes import ListedNode
from discovery.errors import LocalError, Refused, Unreachable
from tests.tui.deploy.fake_fleet import FakeFleet, results
from tests.tui.deploy.fake_host import NEW, OLD, FakeHost, write
from tests.tui.deploy.plan.test_planned_host import running
from tui.deploy import procedure
from tui.deploy.ssh.ssh_login import ConnectionLost, HostError
from tui.exit_codes import FAILED, NOT_AUTHORISED, UNREACHABLE, Fail
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHosts

ALL = "web-1 web-2 web-3"


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeFleet:
    return FakeFleet(tmp_path, monkeypatch)


# --- new hosts


def test_first_deploy_creates_the_mesh_and_stores_its_hosts(fleet: FakeFleet) -> None:
    rows = fleet.deploy("root@web-1 web-2 web-2 --tag zone=a --kind gateway --max-role operate --bind wg0")

    assert [(row["host"], row["node"], row["version"], row["result"]) for row in rows] == [
        (name, name, "0.8.0", "done") for name in ("web-1", "web-2")
    ]
    assert fleet.steps_of("web-1") == "connect look python stand put check_bind node_key join run self_test"
    assert fleet.sudo_used == {False}
    assert fleet.hosts["web-1"].agent.config == {"max_role": "operate", "bind": "wg0"}
    assert "mesh lab: created" in fleet.stderr
    assert "web-1: alive in lab as web-1, version 0.8.0, with max_role operate\n" in fleet.stderr
    known = KnownHosts(fleet.home).with_id(fleet.hosts["web-1"].id)
    assert (known.kind, known.tags, known.login.to) == ("gateway", (("zone", "a"),), "root@web-1")
    assert known.login.agent == ("127.0.0.1", 7420)
    assert KnownAgents(fleet.home).get(("192.0.2.1", 7420)) == fleet.hosts["web-1"].pub
    assert read_seeds(fleet.home, "lab") == [("192.0.2.2", 7420), ("192.0.2.1", 7420)]


def test_deploy_announces_its_slow_first_steps_before_they_end(fleet: FakeFleet) -> None:
    fleet.deploy("root@web-1 web-2")
    assert fleet.stderr.startswith("connecting to web-1, web-2\npacking the software\n")


@pytest.mark.parametrize(
    ("request_name", "step"),
    [
        ("connect", "connect"),
        ("look", "look"),
        ("python", "copy"),
        ("put", "copy"),
        ("join", "join"),
        ("run", "start"),
        ("self_test", "self-test"),
    ],
)
def test_failed_new_host_stops_alone_and_can_be_deployed_again(
    fleet: FakeFleet, request_name: str, step: str
) -> None:
    fleet.failures[f"web-1 {request_name}"] = [HostError("broken")]
    failed, other = fleet.deploy("web-1 web-2")
    assert (failed["step"], failed["reason"], other["result"]) == (step, "broken", "done")
    assert fleet.steps_of("web-1").endswith(request_name)
    assert results(fleet.deploy("web-1")) == ["unchanged" if step == "self-test" else "done"]


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (HostError("no"), FAILED),
        (HostError("no", login=True), NOT_AUTHORISED),
        (ConnectionLost(), UNREACHABLE),
        (LocalError("no"), FAILED),
        (Unreachable("no"), UNREACHABLE),
    ],
)
def test_exit_status_follows_the_error(fleet: FakeFleet, error: Exception, status: int) -> None:
    fleet.failures["web-1 connect"] = [error]
    fleet.deploy("web-1")
    assert fleet.status == status and fleet.home.meshes() == []


def test_bind_without_an_address_fails_before_the_host_gets_keys(fleet: FakeFleet) -> None:
    assert fleet.deploy("web-1 --bind missing0")[0]["reason"] == "no address there"
    assert fleet.steps_of("web-1").endswith("put check_bind")


@pytest.mark.parametrize(
    ("file", "reason"),
    [
        ("etc/systemd/system/quarterdeck.service", "not written by qd deploy"),
        ("var/lib/quarterdeck/config/meshes/other/mesh.key", "is already in mesh other"),
    ],
)
def test_host_with_another_installation_is_refused(fleet: FakeFleet, file: str, reason: str) -> None:
    write(fleet.hosts["web-1"].root / file)
    for step in ("copy", "look"):  # the first command can inspect the host only after it has copied a Python
        (row,) = fleet.deploy("web-1")
        assert reason in row["reason"] and row["step"] == step
        assert fleet.events[-1] == "web-1 stand"


def test_host_is_not_deployed_twice(fleet: FakeFleet) -> None:
    assert "is the same host as web-1" in fleet.deploy("web-1 root@web-1")[1]["reason"]


def names_of(fleet: FakeFleet, host: FakeHost) -> set[str]:
    """Returns the names by which the host, its peer and this machine know the host."""
    (folder,) = (host.home / "state/lab").iterdir()
    admitted = (fleet.access_of(each).state.members[host.id].name for each in (host, fleet.hosts["web-2"]))
    stored = (each.name for each in KnownHosts(fleet.home).all() if each.id == host.id)
    return {host.agent.option("--name"), host.record["name"], folder.name, *admitted, *stored}


@pytest.mark.parametrize("mode", ["", "--read-only"])
def test_new_name_keeps_the_key_the_files_and_the_settings(fleet: FakeFleet, mode: str) -> None:
    fleet.deploy(f"web-1 web-2 --tag zone=a --bind wg0 {mode}")
    host = fleet.hosts["web-1"]
    node = host.id
    write(host.home / "state/lab/web-1/journal.db", "history")
    assert "another node of lab has that name" in fleet.deploy("web-1 --name web-2")[0]["reason"]
    assert mode or "will be renamed to db-1" in fleet.deploy("web-1 --name db-1 --dry-run")[0]["plan"]

    (row,) = fleet.deploy("web-1 --name db-1")
    assert (row["result"], row["node"], host.id, names_of(fleet, host)) == ("done", "db-1", node, {"db-1"})
    assert (host.home / "state/lab/db-1/journal.db").read_text() == "history"
    assert (host.agent.option("--tag"), host.agent.config) == ("zone=a", {"bind": "wg0"})
    assert results(fleet.deploy("web-1")) == ["unchanged"] and host.row()["read_only"] == bool(mode)


def test_host_keeps_its_name_if_the_new_one_is_not_admitted(fleet: FakeFleet) -> None:
    fleet.deploy("web-1 web-2")
    fleet.failures["web-2 admit-nodes"] = [Refused("role", "no admin")]
    assert fleet.deploy("web-1 --name db-1")[0]["step"] == "rename"
    assert names_of(fleet, fleet.hosts["web-1"]) == {"web-1"}


def test_interrupted_rename_is_completed_by_the_next_deploy(fleet: FakeFleet) -> None:
    fleet.deploy("web-1 web-2")
    fleet.failures["web-2 admit-nodes"] = [Unreachable("no answer")]
    assert results(fleet.deploy("web-1 --name db-1")) == ["failed"]
    fleet.deploy("web-1 --name db-1")
    assert names_of(fleet, fleet.hosts["web-1"]) == {"db-1"}


def test_new_hosts_share_one_signature_from_before_the_upgrade(fleet: FakeFleet) -> None:
    fleet.start("web-1", NEW)
    assert results(fleet.deploy(ALL)) == ["done"] * 3
    assert fleet.events_of("keys", "admit-nodes", "run")[:2] == ["web-1 keys", "web-1 admit-nodes"]
    assert len(fleet.events_of("keys", "admit-nodes")) == 2
    (keys,) = {order["payload"] for order in fleet.orders if order["do"] == "join"}
    assert json.loads(keys)["seeds"] == [["192.0.2.1", 7420]]


def test_refused_admission_fails_only_new_hosts(fleet: FakeFleet) -> None:
    fleet.start("web-1", NEW)
    fleet.failures["web-1 admit-nodes"] = [Refused("role", "not an admin")]
    assert [row["step"] for row in fleet.deploy("web-1 web-2")] == [None, "join"]


def test_refused_operator_key_changes_no_host(fleet: FakeFleet) -> None:
    fleet.start("web-1", NEW)
    fleet.attach_error = Refused("login", "unknown key")
    with pytest.raises(Refused):
        fleet.deploy("web-1")
    assert fleet.steps_of("web-1") == "connect look stand"


def test_new_host_gets_the_local_keys_while_the_mesh_is_down(fleet: FakeFleet) -> None:
    fleet.start("web-1")
    fleet.hosts["web-1"].stop_agent()
    assert results(fleet.deploy("web-2")) == ["done"]
    assert "new hosts get the keys on this machine" in fleet.stderr


def test_unreachable_new_host_is_greeted_both_ways_and_fails(fleet: FakeFleet) -> None:
    fleet.start("web-1")
    fleet.isolated = {"web-2"}
    (row,) = fleet.deploy("web-2 --bind wg0")
    assert row["step"] == "meet" and "open port 7420" in row["reason"] and "reach it in wg0" in row["reason"]
    assert fleet.events_of("greet") == ["web-1 greet 192.0.2.2", "web-2 greet 192.0.2.1"]
    assert 45 <= fleet.elapsed_s < 47

    # Now web-2 itself answers the command, and its own view doesn't count.
    assert fleet.deploy("web-2")[0]["step"] == "meet"
    assert fleet.events_of("greet") == ["web-2 greet 192.0.2.1"]


def test_host_behind_nat_joins_by_calling_the_mesh(fleet: FakeFleet) -> None:
    fleet.start("web-1")
    fleet.isolated = {"web-2"}
    fleet.hooks["web-2 greet 192.0.2.1"] = fleet.isolated.clear
    fleet.hosts["web-2"].row_changes[OLD] = {"behind_nat": True}
    assert results(fleet.deploy("web-2")) == ["done"]
    assert [host.name for host in KnownHosts(fleet.home).all() if host.behind_nat] == ["web-2"]


def test_reinstalled_host_replaces_its_former_node(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2")
    host = fleet.hosts["web-1"]
    fleet.away_rows = [fleet.row(host) | {"away": True, "state": "dead", "tags": {"zone": "a"}}]
    host.stop_agent()
    shutil.rmtree(host.home)
    former = host.id
    assert results(fleet.deploy("web-1")) == ["done"]
    assert [(verb, fields["node"]) for verb, _, fields in fleet.operations] == [("forget", former)]
    assert host.tags == {"zone": "a"} and "former web-1, which is forgotten" in fleet.stderr


# --- logins


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ({"systemd": None}, "has no systemd"),
        ({"uid": "1000", "linger": None}, "would stop at logout"),
        ({"uid": "1000", "owner": '{"hostname": "web-9"}'}, "this home folder belongs to web-9"),
        (
            {"uid": "1000", "sudo": "asks", "groups": "sudo", "installed_system": "yes"},
            "sudo asks for a password",
        ),
    ],
)
def test_unsuitable_login_is_refused_before_any_copy(
    fleet: FakeFleet, facts: dict[str, Any], reason: str
) -> None:
    fleet.facts = facts
    assert reason in fleet.deploy("web-1")[0]["reason"]
    assert fleet.steps_of("web-1") == "connect look"


@pytest.mark.parametrize(("password", "status"), [("right", 0), ("wrong", NOT_AUTHORISED)])
def test_system_service_is_installed_with_sudo(fleet: FakeFleet, password: str, status: int) -> None:
    fleet.facts = {"uid": "1000", "sudo": "asks", "groups": "sudo", "gzip": ""}
    fleet.deploy(f"web-1 --sudo-password-file {write(fleet.folder / 'password', password)}")
    assert fleet.status == status and fleet.sudo_used == {True}


@pytest.mark.parametrize("manager", ["yes", None])
def test_user_outside_sudoers_gets_a_user_service(fleet: FakeFleet, manager: str | None) -> None:
    host = fleet.hosts["web-1"] = FakeHost(fleet.folder / "web-1", service="user")
    fleet.facts = {"sudo": "asks", "manager": manager, "linger": manager}
    fleet.start(f"web-1 --sudo-password-file {write(fleet.folder / 'password', 'right')}")
    assert fleet.sudo_used == {False} and host.unit.exists() == bool(manager)
    assert "because ops can't use sudo" in fleet.stderr
    assert ("has no systemd user manager" in fleet.stderr) == (manager is None)

    fleet.facts["linger"] = None
    assert results(fleet.deploy("web-1")) == ["unchanged"]
    assert "stays a service of user ops" in fleet.stderr
    assert ("lingering is off" in fleet.stderr) == bool(manager)


@pytest.mark.parametrize(
    ("has_proxy", "losses", "reconnects", "result"),
    [(False, 1, 0, "failed"), (True, 4, 4, "done"), (True, 5, 4, "failed")],
)
def test_login_through_a_proxy_repeats_the_same_attempt(
    fleet: FakeFleet, has_proxy: bool, losses: int, reconnects: int, result: str
) -> None:
    fleet.has_proxy = has_proxy
    fleet.failures["web-1 run"] = [ConnectionLost()] * losses
    assert results(fleet.deploy("web-1")) == [result]
    assert len(fleet.events_of("reconnect")) == reconnects
    assert len({order["attempt"] for order in fleet.orders if order["do"] == "run"}) == 1


# --- upgrades


def test_upgrade_takes_the_answering_host_last_and_copies_no_libraries(fleet: FakeFleet) -> None:
    fleet.start(ALL, NEW)
    rows = fleet.deploy("web-3 web-2 web-1")
    assert {(row["result"], row["version"], row["build"]) for row in rows} == {("done", "0.9.0", NEW)}
    assert fleet.events_of("run") == ["web-2 run", "web-1 run", "web-3 run"]
    assert fleet.steps_of("web-3") == "connect look stand put damaged_keys run"
    uploads = [
        (order["payload"], order["shared_libraries"]) for order in fleet.orders if order["do"] == "put"
    ]
    assert uploads == [([fleet.folder / "own.zst"], "libs")] * 3
    assert fleet.running_versions() == [NEW] * 3


def assert_stopped_after_first_host(fleet: FakeFleet, names: str, step: str) -> str:
    """Deploys, and returns why web-1 has failed."""
    failed, *skipped = fleet.deploy(names)
    assert (failed["result"], failed["step"]) == ("failed", step)
    for row in skipped:
        assert row["reason"] == "not tried, because web-1 failed; version 0.8.0 still runs"
        assert (row["result"], row["step"], row["version"]) == ("failed", "upgrade", "0.8.0")
        host = fleet.hosts[row["host"]]
        assert f"{host.name} run" not in fleet.events
        assert host.current == host.agent.version == OLD
    return failed["reason"]


@pytest.mark.parametrize("fault", ["crashing", "failing_self_test"])
def test_rollout_rolls_the_failed_host_back_stops_and_resumes_later(fleet: FakeFleet, fault: str) -> None:
    fleet.start(ALL, NEW)
    broken_versions = getattr(fleet.hosts["web-2"], fault)
    broken_versions.add(NEW)

    rows = fleet.deploy(ALL)

    assert results(rows) == ["done", "failed", "failed"]
    assert "rolled back to version 0.8.0;" in rows[1]["reason"] and rows[1]["version"] == "0.8.0"
    assert fleet.events_of("run") == ["web-1 run", "web-2 run"]
    assert fleet.running_versions() == [NEW, OLD, OLD]

    broken_versions.clear()
    assert results(fleet.deploy(ALL)) == ["unchanged", "done", "done"]


@pytest.mark.parametrize(
    ("request_name", "step"), [("put", "copy"), ("damaged_keys", "copy"), ("run", "upgrade")]
)
def test_rollout_stops_after_a_lost_connection(fleet: FakeFleet, request_name: str, step: str) -> None:
    fleet.start(ALL, NEW)
    fleet.failures[f"web-1 {request_name}"] = [ConnectionLost()]
    assert_stopped_after_first_host(fleet, f"{ALL} --tag zone=a", step)
    assert fleet.operations == []


def test_rollout_stops_at_a_host_that_the_mesh_takes_for_dead(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2", NEW)
    own_view = fleet.row
    fleet.row = lambda host: own_view(host) | ({"state": "dead"} if host.agent.version == NEW else {})
    for _ in range(2):  # the second command finds web-1 up to date, and must stop there too
        assert "no other node of lab can reach it" in assert_stopped_after_first_host(
            fleet, "web-1 web-2", "meet"
        )


def test_rollout_stops_at_a_host_that_has_lost_a_daemon(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2", NEW)
    fleet.hosts["web-1"].row_changes[NEW] = {"daemons": {"running": 1}}
    reason = assert_stopped_after_first_host(fleet, "web-1 web-2", "meet")
    assert reason == "its agent runs, but only 1 of its 2 daemons came back; see `qd node web-1`"


def test_rollout_stops_at_an_up_to_date_host_that_fails_its_self_test(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2", NEW)
    fleet.deploy("web-1")
    fleet.hosts["web-1"].failing_self_test = {NEW}
    assert "can't run programs" in assert_stopped_after_first_host(fleet, "web-1 web-2", "self-test")


@pytest.mark.parametrize(
    "row",
    [
        {"state": "draining"},
        {"max_role": "operate"},
        {"state": "degraded", "daemons": {"running": 3}},
    ],
)
def test_drained_limited_or_degraded_host_passes(fleet: FakeFleet, row: dict[str, Any]) -> None:
    fleet.start("web-1", NEW)
    fleet.hosts["web-1"].row_changes[NEW] = {"daemons": None, **row}
    assert results(fleet.deploy("web-1")) == ["done"]
    assert results(fleet.deploy("web-1")) == ["unchanged"]


# --- hosts that have the version


@pytest.mark.parametrize("option", ["--kind gateway", "--max-role observe", "--bind wg0", "--metrics 9420"])
def test_setting_is_applied_once_and_kept(fleet: FakeFleet, option: str) -> None:
    fleet.start("web-1")
    assert results(fleet.deploy(f"web-1 {option}")) == ["done"]
    for line in (f"web-1 {option}", "web-1"):
        assert results(fleet.deploy(line)) == ["unchanged"]
        assert fleet.steps_of("web-1") == "connect look stand damaged_keys self_test"


def test_dry_run_shows_the_plan_and_changes_nothing(fleet: FakeFleet) -> None:
    def plan(line: str) -> str:
        (row,) = fleet.deploy(f"{line} --dry-run")
        assert fleet.events == fleet.events_of("connect", "look", "stand")
        return row["plan"]

    assert "node web-1 of lab, as a system service; gets Python 3.15.1 and Quarterdeck 0.8.0" in plan("web-1")
    assert fleet.home.meshes() == []
    fleet.start("web-1")
    assert plan("web-1 --max-role admin --bind :: --metrics off") == "nothing to do"
    assert plan("web-1 --tag a=b") == "tags will be updated"
    fleet.facts = {"ssh": "192.0.2.99 50000 192.0.2.1 2222"}
    assert plan("web-1").endswith("will be upgraded")
    fleet.hosts["web-1"].stop_agent()
    assert plan("web-1").endswith("will be repaired")
    fleet.version = NEW
    assert "has version 0.8.0 and will be upgraded; gets Quarterdeck 0.9.0" in plan("web-1")


def test_tags_change_without_a_restart(fleet: FakeFleet) -> None:
    fleet.start("web-1 --tag old=1")
    assert results(fleet.deploy("web-1 --tag new=2 --untag old")) == ["done"]
    assert fleet.operations == [("tag", fleet.hosts["web-1"].id, {"add": {"new": "2"}, "remove": ["old"]})]
    assert fleet.events_of("run") == []
    assert KnownHosts(fleet.home).with_id(fleet.hosts["web-1"].id).tags == (("new", "2"),)

    fleet.op_results["tag"] = {"result": "refused", "reason": "no role"}
    (row,) = fleet.deploy("web-1 --tag new=3")
    assert (row["step"], row["reason"]) == ("tag", "no role")


def test_damaged_code_python_and_keys_are_repaired(fleet: FakeFleet) -> None:
    fleet.start("web-1")
    host = fleet.hosts["web-1"]
    write(host.code / "current/bin/qd")
    fleet.start("web-1")
    assert "is damaged: bin/qd" in fleet.stderr and (host.code / "current/bin/qd").read_text()

    shutil.rmtree(host.code / "python")
    fleet.start("web-1")
    assert fleet.steps_of("web-1") == "connect look python stand put damaged_keys run"

    key = write(host.home / "config/meshes/lab/mesh.key")
    fleet.start("web-1")
    assert key.read_text() and fleet.events_of("run") == []


def test_interrupted_upgrade_does_not_pass_for_up_to_date(fleet: FakeFleet) -> None:
    fleet.start("web-1")
    host = fleet.hosts["web-1"]
    trial = write(host.code / "trial.json", json.dumps({"version": OLD, "record": host.record}))
    assert results(fleet.deploy("web-1")) == ["done"] and not trial.exists()


def test_unknown_host_with_damaged_keys_gets_no_keys_of_a_new_mesh(fleet: FakeFleet) -> None:
    host = fleet.hosts["web-1"].deploy()
    host.stop_agent()
    write(host.home / "config/meshes/lab/mesh.key")
    assert "no reachable node of lab knows this host" in fleet.deploy("web-1")[0]["reason"]
    assert fleet.events_of("join", "run") == [] and fleet.home.meshes() == []


# --- single decisions


@pytest.mark.parametrize(
    ("option", "recorded", "own", "mesh"),
    [
        ("a", ["b"], ["c"], "a"),
        (None, ["b", None, "b"], ["c"], "b"),
        (None, [None], ["c"], "c"),
        (None, ["a", "b"], ["a", "b"], None),
        (None, [], [], None),
    ],
)
def test_mesh_comes_from_the_option_then_the_hosts_then_this_machine(
    option: str | None, recorded: list[str | None], own: list[str], mesh: str | None
) -> None:
    scope = Mock(mesh=option, home=Mock(meshes=lambda: own))
    hosts = [Mock(mesh=name) for name in recorded]
    if mesh:
        assert procedure.target_mesh(scope, hosts) == mesh
    else:
        with pytest.raises(Fail, match="no mesh given"):
            procedure.target_mesh(scope, hosts)


def test_dry_run_row_has_the_next_version(capsys: pytest.CaptureFixture[str]) -> None:
    plan = running(version="0-a")
    procedure.preview(plan)
    row = plan.host.task.row
    assert row["dry_run"] is True and row["next_version"] == "1"
    assert row["plan"] in capsys.readouterr().err


@pytest.mark.parametrize(
    ("state", "daemons", "bind", "failure", "message"),
    [
        ("alive", 1, None, None, "only 1 of its 2 daemons"),
        ("alive", 2, None, None, "TCP and UDP; "),
        ("dead", 0, "::", None, "7421, TCP and UDP; "),
        ("dead", 0, "wg0", None, "reach it in wg0"),
        ("dead", 0, None, "no login", "but no login$"),
    ],
)
def test_timeout_after_an_upgrade_names_its_cause(
    state: str, daemons: int, bind: str | None, failure: str | None, message: str
) -> None:
    plan = running(bind=bind, copy=False)
    plan.host.order.return_value = {"addr": "[fd00::1]:7421", "build": "b", "max_role": "admin"}
    membership = AsyncMock(failure=failure)
    membership.wait_until_seen.return_value = False
    membership.row.side_effect = [
        ListedNode.decode({"state": "alive", "daemons": {"running": 2}}),
        ListedNode.decode({"state": state, "daemons": {"running": daemons}}),
    ]
    with pytest.raises(HostError, match=message):
        asyncio.run(procedure._run(plan, AsyncMock(membership=membership)))
    assert plan.host.task.row["version"] == "1"


@pytest.mark.parametrize("changes", [{"record": None, "meshes": ["lab"]}, {"meshes": []}])
def test_keys_are_repaired_after_the_loss_of_the_record_or_the_mesh_key(changes: Any) -> None:
    plan = running(row=None, **changes)
    plan.host.order.return_value = ["mesh.key"]
    admissions = AsyncMock(membership=AsyncMock(mesh="lab"), bundle=AsyncMock(return_value=b"keys"))
    asyncio.run(procedure._prepare(plan, admissions))
    admissions.knows.assert_awaited_once_with(plan)
    assert plan.host.order.await_args.args == ("join", b"keys\n")
    assert plan.host.task.step == "join"


def test_new_and_upgraded_hosts_are_reported_in_the_given_order(fleet: FakeFleet) -> None:
    fleet.start("web-2", NEW)
    fleet.deploy("web-2 web-1")
    assert "operator@web-2" in fleet.stderr, "the first host is the example for the console"
