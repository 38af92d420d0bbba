"""Tests `qd undeploy` on fake hosts: it drains, removes and forgets in that order, and removes nothing that is in use."""

from pathlib import Path
from typing import Any

import pytest

from agent.mesh.admission.bootstrap import read_seeds
from agent.text.quantities import YEAR_MS
from discovery.errors import Refused, Unreachable
from tests.tui.deploy.fake_fleet import FakeFleet, results
from tests.tui.deploy.fake_host import OLD
from tui.deploy.ssh.ssh_login import ConnectionLost
from tui.exit_codes import Fail
from tui.keys.known_hosts import KnownHost, KnownHosts

ALL = "web-1 web-2 web-3"


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeFleet:
    return FakeFleet(tmp_path, monkeypatch)


DRAINING = {"local": {"drain": {"left": ["backup"]}}}


def backup_on(*holders: str) -> list[dict[str, Any]]:
    return [{"name": "backup", "kind": "artifact", "mesh": "lab", "holders": [*holders], "desired": 3}]


def test_each_step_ends_on_all_hosts_before_the_next(fleet: FakeFleet) -> None:
    fleet.start(ALL)
    assert results(fleet.undeploy("web-2 web-3")) == ["done", "done"]
    assert fleet.events[6:] == [
        *("web-2 leave", "web-3 leave", "web-2 drain", "web-3 drain"),
        *("web-2 remove", "web-3 remove", "web-1 forget", "web-1 forget", "web-1 remove-nodes"),
    ]
    assert fleet.operations[0] == ("drain", fleet.hosts["web-2"].id, {"deadline_ms": 300_000})
    assert fleet.operations[2] == (
        "forget",
        fleet.hosts["web-1"].id,
        {"node": fleet.hosts["web-2"].id, "name": "web-2", "incarnation": 7},
    )
    assert fleet.hosts["web-2"].files() == ["usr/bin/python3"]
    assert [host.name for host in KnownHosts(fleet.home).all()] == ["web-1"]
    assert read_seeds(fleet.home, "lab") == [("192.0.2.1", 7420)]


@pytest.mark.parametrize(
    ("request_name", "step"),
    [("stand", "look"), ("leave", "drain"), ("drain", "drain"), ("remove", "remove")],
)
def test_failed_step_is_the_last_and_the_host_stays_known(
    fleet: FakeFleet, request_name: str, step: str
) -> None:
    fleet.start("web-1 web-2")
    fleet.has_proxy = True  # a removal doesn't reconnect
    fleet.failures[f"web-1 {request_name}"] = [ConnectionLost()]
    assert fleet.undeploy("web-1")[0]["step"] == step
    assert fleet.events[-1] == f"web-1 {request_name}"
    assert KnownHosts(fleet.home).with_id(fleet.hosts["web-1"].id) is not None


def test_host_is_removed_only_after_its_daemons_and_data_have_moved(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2")
    fleet.op_results["drain"] = {"result": "accepted", "reason": "backup"}
    for page, holders in [
        ({}, ["web-2"]),
        (DRAINING, ["web-1"]),
        (DRAINING | {"daemons": [{"state": "running"}]}, ["web-2"]),
        (DRAINING | {"daemons": [{"state": "stopping"}]}, ["web-2"]),
    ]:
        fleet.node_page = page
        fleet.chains = backup_on(*holders)
        (row,) = fleet.undeploy("web-1 --deadline 10s")
        assert row["reason"].startswith("not stopped or moved after 10 s: backup; nothing was removed")
        assert [order.get("leaves") for order in fleet.orders[1:]] == [True, False]
        assert 10 <= fleet.elapsed_s < 12

    fleet.node_page = DRAINING | {"daemons": [{"state": "stopped"}]}
    fleet.chains = backup_on("web-1", "web-2")
    assert results(fleet.undeploy("web-1")) == ["done"]


def test_refused_drain_blocks_the_removal_unless_the_host_runs_nothing(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2")
    fleet.op_results["drain"] = {"result": "refused", "code": "role", "reason": "not allowed"}
    assert "not allowed; nothing was removed" in fleet.undeploy("web-1")[0]["reason"]
    fleet.op_results["drain"]["code"] = "max_role"
    assert results(fleet.undeploy("web-1")) == ["done"]


@pytest.mark.parametrize(
    ("errors", "attempts"),
    [
        ([Refused("alive", "still alive"), Unreachable("no response")], 3),
        ([Refused("unknown", "no such node")], 1),
    ],
)
def test_forget_is_retried_only_where_that_can_help(
    fleet: FakeFleet, errors: list[Exception], attempts: int
) -> None:
    fleet.start("web-1 web-2")
    fleet.failures["web-2 forget"] = list(errors)
    assert results(fleet.undeploy("web-1")) == ["done"]
    assert len(fleet.events_of("forget")) == attempts
    assert "run `qd forget web-1` later" not in fleet.stderr


@pytest.mark.parametrize("is_granted", [False, True])
def test_own_key_of_a_removed_host_is_named_if_the_mesh_lists_it(fleet: FakeFleet, is_granted: bool) -> None:
    fleet.start(ALL)
    if is_granted:
        own_key = (fleet.hosts["web-1"].home / "config/operator_ed25519.pub").read_text().strip()
        for chain in fleet.admin_chains.values():
            chain.grants.append(own_key)
    fleet.undeploy("web-1")
    warning = "the key that was stored on web-1, still has the role observe in lab; to revoke it: qd operators revoke SHA"
    assert (warning in fleet.stderr) == is_granted


def test_refused_forget_ends_with_a_warning(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2")
    fleet.op_results["forget"] = {"result": "refused", "reason": "not allowed"}
    assert results(fleet.undeploy("web-1")) == ["done"]
    assert "still listed as away: not allowed" in fleet.stderr and 45 <= fleet.elapsed_s < 47


def test_stopped_host_of_a_silent_mesh_is_removed_without_a_drain(fleet: FakeFleet) -> None:
    fleet.start("web-1 web-2")
    for host in fleet.hosts.values():
        host.stop_agent()
    assert results(fleet.undeploy("web-1")) == ["failed"]
    assert fleet.steps_of("web-1") == "connect look stand remove"
    assert "were not moved" in fleet.stderr and "no node of lab responds" in fleet.stderr


def test_last_copy_of_data_is_removed_only_with_yes(fleet: FakeFleet) -> None:
    fleet.start("web-1")
    fleet.chains = backup_on("web-1")
    assert fleet.undeploy("web-1 --dry-run --yes")[0]["dry_run"]
    assert "This will be lost: backup" in fleet.stderr
    assert fleet.undeploy("web-1 --mesh other --yes")[0]["reason"] == "is in mesh lab, not in other"
    with pytest.raises(Fail, match="nothing was changed"):
        fleet.undeploy("web-1")
    assert fleet.running_versions() == [OLD]

    assert results(fleet.undeploy("web-1 web-2 --yes")) == ["done", "unchanged"]
    assert fleet.operations == [("drain", fleet.hosts["web-1"].id, {"for_ms": YEAR_MS})]
    assert "has no hosts left" in fleet.stderr and "still listed" not in fleet.stderr


@pytest.mark.parametrize("result", ["done", "refused"])
def test_other_meshes_stop_watching_a_mesh_without_hosts(fleet: FakeFleet, result: str) -> None:
    fleet.start("web-1")
    watcher = fleet.hosts["web-2"].deploy()
    fleet.isolated = {watcher.name}
    KnownHosts(fleet.home).add(KnownHost(mesh="other", name=watcher.name, id=watcher.id))
    fleet.op_results["forget_mesh"] = {"result": result}
    fleet.undeploy("web-1")
    assert fleet.events_of("forget_mesh") == ["web-2 forget_mesh"]
    assert all(fields == {"name": "lab"} for _, _, fields in fleet.operations[1:])
    assert ("may still monitor lab" in fleet.stderr) == (result == "refused")
