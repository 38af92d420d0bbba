"""Tests of several meshes in one home: each can be seen and commanded from any other. Each test runs with the gossip
pool and with a NATS server; some of the latter are soak tests."""

import contextlib
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from discovery.lease import LeaseConfig
from tests.fleet.harness import Agent, Fleet
from tests.fleet.view_recorder import ViewRecorder
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

TTL_S = 6.0
SUMMARY_TTL_S = 8.0


@dataclass
class Meshes:
    """Several meshes on loopback with one backbone."""

    fleet: Fleet
    flags: tuple[str, ...]
    agents: dict[str, Agent] = field(default_factory=dict)

    def mesh(self, mesh: str, *kinds: str) -> list[Agent]:
        """Creates a mesh and starts a node of each kind. The names have the form MESH-KIND-NUMBER."""
        self.fleet.init(mesh)
        made = []
        for kind in kinds:
            number = sum(1 for a in self.agents.values() if a.mesh == mesh and a.kind == kind)
            made.append(self.start(mesh, kind, f"{mesh}-{kind}-{number}"))
        self.fleet.converged(made)
        return made

    def start(self, mesh: str, kind: str, name: str) -> Agent:
        self.agents[name] = self.fleet.agent(name, *self.flags, mesh=mesh, kind=kind).start()
        return self.agents[name]

    def everybody(self) -> set[tuple[str, str]]:
        return {(a.mesh, a.name) for a in self.agents.values() if a.running}

    @contextlib.contextmanager
    def views(self, *agents: Agent) -> Iterator[list[ViewRecorder]]:
        """Records the views of these agents. Waits until each shows every node and the publisher of every mesh."""
        with contextlib.ExitStack() as stack:
            found = [stack.enter_context(ViewRecorder(self.fleet, agent)) for agent in agents]
            meshes = {a.mesh for a in self.agents.values() if a.kind in ("gateway", "console")}
            for view in found:
                view.wait(lambda v: v.nodes() == self.everybody(), f"shows {sorted(self.everybody())}")
                view.wait(lambda v: all(v.publisher(m) for m in meshes), f"knows who publishes {meshes}")
            yield found


@contextlib.contextmanager
def start_meshes(backbone: str, folder: Path) -> Iterator[Meshes]:
    with contextlib.ExitStack() as stack:
        flags: tuple[str, ...] = ("--suspicion-ms", "120000")
        if backbone == "nats":
            from tests.nats_server import NatsServer

            server = stack.enter_context(NatsServer(folder))
            flags += ("--backbone", server.url)
        fleet = stack.enter_context(Fleet(folder / "home"))
        yield Meshes(fleet, flags)


@pytest.fixture(params=["pool", pytest.param("nats", marks=pytest.mark.soak)])
def world(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Meshes]:
    with start_meshes(request.param, tmp_path) as world:
        yield world


@pytest.fixture(scope="module", params=["pool", "nats"])
def settled(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Meshes]:
    """Returns alpha (a console, a broker) and beta (two gateways, a compute node). Tests that share it restart every
    node that they end."""
    with start_meshes(request.param, tmp_path_factory.mktemp("settled")) as world:
        world.mesh("alpha", "console", "broker")
        world.mesh("beta", "gateway", "gateway", "compute")
        yield world


@pytest.mark.main_path
def test_meshes_of_different_size_are_equal_in_every_view(world: Meshes) -> None:
    alpha = world.mesh("alpha", "gateway", "broker", "compute")
    beta = world.mesh("beta", "gateway", "broker", "broker", "broker", "compute")
    gamma = world.mesh("gamma", "console")
    with world.views(alpha[0], alpha[2], beta[0], beta[1], gamma[0]) as views:
        for view in views:
            assert set(view.meshes) == {"alpha", "beta", "gamma"}
            assert view.publisher("gamma") == "gamma-console-0"
            view.wait(lambda v: v.meshes["beta"]["nodes"]["total"] == 5, "the summary counts all of beta")
            sources = {
                row["mesh"]: row["source"] for row in view.rows.values() if row["mesh"] != view.agent.mesh
            }
            assert set(sources.values()) == {"directory"}


def test_gateway_of_another_mesh_is_killed_by_message(world: Meshes) -> None:
    alpha = world.mesh("alpha", "gateway", "console")
    beta = world.mesh("beta", "gateway", "gateway", "broker")
    victim = beta[1]
    with world.views(alpha[1], alpha[0], beta[0], beta[2]) as views:
        (answer,) = world.fleet.qd_json("kill", victim.name, "--via", alpha[1].name)
        assert (answer["result"], answer["state"], answer["route"]) == ("done", "leaving", "direct")
        assert victim.wait_exit() == 0
        for view in views:
            view.wait(lambda v: victim.name in v.gone_at, f"{victim.name} gone")
        for agent in (alpha[0], alpha[1], beta[0], beta[2]):
            if agent.kind != "broker" or agent.mesh == "beta":
                assert agent.wait("node.evicted", node=victim.name)["source"] == "left"
        op_id = answer["op_id"]
        assert victim.of("control.received", op_id=op_id)
        assert alpha[1].wait("control.sent", op_id=op_id)["target"] == victim.name


def agreed_publisher(candidates: list[Agent], mesh: str) -> str | None:
    """Returns the publisher of the mesh if all these views agree, otherwise None."""
    printed = {event["to"] for a in candidates for event in a.of("lease.changed", mesh=mesh)[-1:]}
    return printed.pop() if len(printed) == 1 else None


@pytest.mark.parametrize("how", ["exit", "goodbye", "update", "stop"])
def test_publisher_that_ends_is_replaced_and_no_view_goes_blank(settled: Meshes, how: str) -> None:
    console, broker, *gateways, compute = settled.agents.values()
    with settled.views(console, broker, compute) as views:
        name = wait_until(
            lambda: agreed_publisher(gateways, "beta"), "both gateways say the same of who publishes beta"
        )
        for view in views:
            view.wait(lambda v: v.publisher("beta") == name, f"{name} publishes beta")
        holder = settled.agents[name]
        other = next(a for a in gateways if a is not holder)
        for agent in (holder, other):
            agent.events.clear()  # events from earlier tests
        for view in views:
            view.publishers.clear()
        if how == "exit":
            holder.signal(signal.SIGKILL)
        elif how == "goodbye":
            holder.signal(signal.SIGTERM)
        elif how == "stop":
            holder.signal(signal.SIGSTOP)
            # A gateway that has just started can claim sooner, and a holder whose lease is still valid outbids it.
            time.sleep(LeaseConfig().ttl_s)
        else:
            (answer,) = settled.fleet.qd_json("update", holder.name, "--via", other.name)
            assert answer["result"] == "accepted"
            other.wait("node.changed", node=holder.name, to="updating")
        try:
            other.wait("lease.changed", mesh="beta", to=other.name)
            if how in (
                "goodbye",
                "update",
            ):  # the publisher announces its end, so nobody waits until its lease expires
                assert "expired" not in {e["reason"] for e in other.of("lease.changed", mesh="beta")}
            for view in views:
                view.wait(lambda v: v.publisher("beta") == other.name, f"{other.name} publishes beta")
            time.sleep(0.2)
            for view in views:
                assert not view.blanks, (view.agent.name, view.blanks, view.publishers)
                assert view.problem is None
        finally:
            if how == "stop":
                holder.signal(signal.SIGCONT)
            elif how != "update":
                holder.wait_exit()
                holder.start().wait("node.ready")
        if (
            how == "update"
        ):  # the next test needs a new process that knows the lease, or it would claim an old epoch
            began_ms = holder.wait("node.state_changed", node=holder.name, to="joining")["at_ms"]
            wait_until(
                lambda: [
                    e
                    for e in holder.of("lease.changed", mesh="beta", to=other.name)
                    if e["at_ms"] >= began_ms
                ],
                "the new process has heard of the lease",
            )
        if how == "stop":  # its lease expired while it was stopped, and it must not take the lease back
            holder.wait("lease.changed", mesh="beta", to=other.name)
            assert other.of("lease.changed", mesh="beta")[-1]["to"] == other.name


def test_dead_mesh_is_shown_expired_with_its_age(world: Meshes) -> None:
    alpha = world.mesh("alpha", "console", "broker")
    beta = world.mesh("beta", "gateway", "compute")
    with world.views(alpha[0], alpha[1]) as views:
        for agent in beta:
            agent.signal(signal.SIGKILL)
        for view in views:
            view.wait(lambda v: v.meshes["beta"]["expired"], "beta expired")
            row = view.meshes["beta"]
            assert (
                row["age_ms"] >= SUMMARY_TTL_S * 1000
                and row["nodes"]["total"] == 2
                and row["nodes"]["dead"] == row["nodes"]["alive"] == 0
            )
            view.wait(lambda v: v.rows[beta[1].name]["state"] is None, "its nodes are unreachable")
            assert "unreachable" in view.rows[beta[1].name]["reason"]
        done = world.fleet.qd("kill", beta[0].name, "--via", alpha[0].name, "--yes")
        assert done.returncode == 3, done.stderr
        world.agents.pop(beta[0].name).start()
        back = beta[0]
        world.agents[back.name] = back
        for view in views:
            view.wait(lambda v: not v.meshes["beta"]["expired"], "beta is back")


def test_publisher_that_comes_back_at_another_port_is_followed_there(fleet: Fleet) -> None:
    world = Meshes(fleet, ("--suspicion-ms", "120000"))
    (watcher,) = world.mesh("alpha", "console")
    (gateway,) = world.mesh("beta", "gateway")
    with world.views(watcher) as (view,):
        before = view.rows[gateway.name]
        gateway.signal(signal.SIGKILL)
        gateway.wait_exit()
        gateway.start().wait("node.ready")
        view.wait(
            lambda v: v.rows[gateway.name]["incarnation"] > before["incarnation"], "the new process's row"
        )
        view.wait(lambda v: v.rows[gateway.name]["state"] == "alive", "the new process has joined")
        row = view.rows[gateway.name]
        assert row["state"] == "alive" and row["addr"] != before["addr"]
        view.wait(lambda v: v.meshes["beta"]["route"] == "direct", "the route to it")
        assert not view.blanks


def test_three_candidates_settle_on_one_publisher(world: Meshes) -> None:
    alpha = world.mesh("alpha", "console")
    beta = world.mesh("beta", "gateway", "gateway", "console")
    with world.views(alpha[0]) as (view,):
        # Candidates that start together may each claim the lease before they have heard of the other's claim.
        def all_name_one_publisher(view: ViewRecorder) -> bool:
            publisher = agreed_publisher(beta, "beta")
            have_all_decided = all(agent.of("lease.changed", mesh="beta") for agent in beta)
            return have_all_decided and publisher is not None and view.publisher("beta") == publisher

        view.wait(all_name_one_publisher, "all name one publisher")
        view.publishers.clear()
        end = time.monotonic() + TTL_S + 2
        while time.monotonic() < end:
            assert not view.blanks
            time.sleep(0.2)
        assert not view.publishers
        view.wait(lambda v: v.meshes["beta"]["age_ms"] < 4_000, "the publisher renews its summary")


@pytest.mark.soak
def test_three_candidates_have_one_publisher_for_five_minutes(world: Meshes) -> None:
    alpha = world.mesh("alpha", "console")
    world.mesh("beta", "gateway", "gateway", "console")
    with world.views(alpha[0]) as (view,):
        view.publishers.clear()
        end = time.monotonic() + 300
        while time.monotonic() < end:
            assert not view.blanks and not view.publishers
            time.sleep(0.5)
