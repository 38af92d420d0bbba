"""Tests of meshes that don't trust each other: impostors, and strangers with and without the backbone key. Each test
runs with the gossip pool and with a NATS server that all of them use."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from agent.chain.journal.journal import Journal
from agent.mesh.federation.federation import EPOCH_KEY
from agent.system.home import Home, make_identity, read_identity
from tests.fleet.harness import Agent, Fleet
from tests.nats_server import NatsServer
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


@pytest.fixture(params=["pool", "nats"])
def server(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[NatsServer | None]:
    """Returns the NATS server of the backbone, or None for the gossip pool."""
    if request.param == "pool":
        yield None
    else:
        with NatsServer(tmp_path) as server:
            yield server


@pytest.fixture
def ours(tmp_path: Path, server: NatsServer | None) -> Iterator[Fleet]:
    """Returns a home with the meshes alpha and beta, each with a gateway."""
    with Fleet(tmp_path / "ours", **({"QD_BACKBONE": server.url} if server else {})) as fleet:
        fleet.init("alpha")
        fleet.init("beta")
        fleet.boot("gate", kind="gateway")
        fleet.boot("bee", mesh="beta", kind="gateway")
        wait_until(lambda: mesh_row(fleet, "gate", "beta").get("listed"), "alpha follows beta")
        yield fleet


@pytest.fixture
def theirs(tmp_path: Path, ours: Fleet) -> Iterator[Fleet]:
    """Returns another home that has only the backbone's key in common with ours."""
    with Fleet(tmp_path / "theirs") as fleet:
        (fleet.home / "config").mkdir(parents=True, mode=0o700)
        shutil.copy2(ours.home / "config" / "backbone.key", fleet.home / "config")
        yield fleet


def mesh_row(fleet: Fleet, via: str, name: str) -> dict[str, Any]:
    return fleet.meshes(fleet.agents[via]).get(name, {})


def foreign_gateway(fleet: Fleet, name: str, of: str, seed: Fleet) -> Agent:
    """Prepares a gateway of another home that uses our backbone."""
    backbone = seed.env.get("QD_BACKBONE") or seed.addr(seed.agents["gate"])
    return fleet.agent(name, "--backbone", backbone, mesh=of, kind="gateway")


def test_impostor_of_a_mesh_is_told_and_changes_nothing(ours: Fleet, theirs: Fleet) -> None:
    theirs.init("beta")
    before = mesh_row(ours, "gate", "beta")
    impostor = foreign_gateway(theirs, "fake", "beta", ours).start()
    impostor.wait("lease.changed", to="fake")
    impostor.stop()
    place = theirs.home / "state" / "beta" / "fake"
    journal = Journal(place / "journal.db", read_identity(place / "identity_ed25519", "node key"))
    journal.set_urgently({EPOCH_KEY: 4_000_000})
    journal.close()
    impostor = foreign_gateway(theirs, "fake", "beta", ours).start()
    assert impostor.wait("lease.changed", to="fake")["epoch"] > 4_000_000

    reported = ours.agents["gate"].wait("mesh.impostor", mesh="beta")
    assert "another key" in reported["reason"]
    found = wait_until(
        lambda: (m := mesh_row(ours, "gate", "beta"))["impostors"] and m, "the impostor is shown"
    )
    assert found["impostors"][0]["publisher"] == "fake"
    assert (found["publisher"], found["epoch"], found["pub"]) == (
        before["publisher"],
        before["epoch"],
        before["pub"],
    )
    assert not found["expired"] and "fake" not in ours.rows("gate")
    assert ours.qd("kill", impostor.wait("node.ready")["id"], "--via", "gate", "--yes").returncode == 2
    assert impostor.running
    ours.agents["bee"].wait("mesh.impostor", mesh="beta")


def test_mesh_that_lists_nobody_shows_counts_until_it_lists_us(ours: Fleet, theirs: Fleet) -> None:
    theirs.init("delta")
    first = foreign_gateway(theirs, "dee", "delta", ours).start()
    first.wait("node.ready")
    theirs.agent("dum", mesh="delta", join=first).start().wait("node.ready")
    found = wait_until(
        lambda: (
            (m := mesh_row(ours, "gate", "delta")) and m["nodes"]["total"] == 2 and m["listed"] is False and m
        ),
        "delta's counts",
    )
    assert found["publisher"]["name"] == "dee" and not found["home"]
    assert {"dee", "dum"}.isdisjoint(ours.rows("gate"))
    assert "login" not in theirs.node(first)["counters"], "a known mesh is no intruder"

    key = (ours.home / "config" / "meshes" / "alpha" / "identity_ed25519.pub").read_text()
    (theirs.home / "config" / "authorized_meshes").write_text(f'environment="QD_ROLE=observe" {key}')
    wait_until(lambda: "dum" in ours.rows("gate"), "delta's rows")
    assert mesh_row(ours, "gate", "delta")["listed"] is True
    wait_until(
        lambda: "mesh delta: its checks are omitted" in ours.qd("checks", "--via", "gate").stderr,
        "`qd checks` names the mesh",
    )
    done = ours.qd("kill", "dum", "--via", "gate", "--yes")
    assert done.returncode == 4, done.stderr


@pytest.mark.parametrize("server", ["pool"], indirect=True)
def test_mesh_published_from_another_home_is_shown_by_its_node_in_ours(ours: Fleet, theirs: Fleet) -> None:
    """As on an operator's machine: its meshes are published by hosts that know nothing of each other."""
    key_file = Home.open(theirs.home).node_dir("beta", "far") / "identity_ed25519"
    ours.admit(make_identity(key_file, "far").pub, "far", "beta")
    shutil.copytree(ours.home / "config" / "meshes" / "beta", theirs.home / "config" / "meshes" / "beta")
    bee = ours.agents["bee"]
    known = ("--join", ours.addr(bee), "--backbone", ours.addr(ours.agents["gate"]))
    far = theirs.agent("far", *known, mesh="beta", kind="gateway").start()
    far.wait("node.joined", node="bee")
    bee.stop()
    far.wait("lease.changed", to="far")
    wait_until(lambda: mesh_row(ours, "gate", "beta")["listed"] is False, "far refuses alpha")
    ours.agent("guest", "--join", theirs.addr(far), mesh="beta").start().wait("node.joined", node="far")
    wait_until(lambda: {"far", "guest"} <= set(ours.rows("gate")), "the rows of beta")

    member = ours.agent("member", join=ours.agents["gate"]).start()
    wait_until(lambda: "far" in ours.rows(member), "a member of alpha has them too")
    ours.agents["guest"].stop()
    wait_until(lambda: "far" not in ours.rows(member), "rows that no node updates are removed")
    assert mesh_row(ours, "member", "beta")["hosts"]["total"] >= 1
    assert not member.of("node.evicted", node="far")


def test_stranger_without_the_backbone_key_is_never_seen(
    ours: Fleet, tmp_path: Path, server: NatsServer | None
) -> None:
    with Fleet(tmp_path / "strangers") as strangers:
        strangers.init("omega")
        one = foreign_gateway(strangers, "oh", "omega", ours).start()
        one.wait("lease.changed", to="oh")
        gate = ours.agents["gate"]
        wait_until(
            lambda: ours.node(gate)["counters"].get("backbone_forged") if server else ours.foreign(gate),
            "what the stranger said is counted",
        )
        assert {r["mesh"] for r in ours.qd_json("meshes", "--via", "gate")} == {"alpha", "beta"}
        assert {r["mesh"] for r in strangers.qd_json("meshes", "--via", "oh")} == {"omega"}
