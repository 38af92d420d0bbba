"""Nodes that each work out their own share, and hear of each other late: they come to agree, and nothing moves in vain.

A mesh in memory: what a node does is what `agent.operations.assignments` does with `placing`; what it hears of others comes
when the test lets it come."""

from dataclasses import dataclass, field

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from agent.spec.placement import PLACEMENT_SETTLE_MS, Candidate, HandoverDelay, Plan, Planner, wanted_count
from agent.spec.resources import Capacity
from agent.spec.spec_file import DaemonSpec, FleetSpec, Resources


@dataclass
class Agent:
    """`reported`: what it was last told of each other node; None: that it is dead."""

    me: Candidate
    spec: FleetSpec
    reported: dict[int, Candidate | None] = field(default_factory=dict)
    planner: Planner = field(default_factory=Planner)
    settling: HandoverDelay = field(default_factory=HandoverDelay)
    runs: dict[str, DaemonSpec] = field(default_factory=dict)

    def look(self, now_ms: int) -> Plan:
        view = [self.me, *(other for other in self.reported.values() if other is not None)]
        plan = self.planner.plan(self.spec, self.me.id, view)
        self.runs = self.settling.step(self.spec, plan, now_ms)
        taken_on = frozenset(name for name, spec in self.runs.items() if spec.resources)
        others = self.runs.keys() - taken_on
        self.me = replace(self.me, keeps=taken_on, runs=frozenset(others))
        return plan


@dataclass
class Mesh:
    agents: dict[int, Agent]
    now_ms: int = 0

    def tell(self, of: int, to: int) -> None:
        if to in self.agents and of != to:
            self.agents[to].reported[of] = self.agents[of].me if of in self.agents else None

    def settle(self, spec: FleetSpec, rounds: int = 5) -> list[Plan]:
        """Everybody hears of everything and acts on it, a few times over."""
        plans: list[Plan] = []
        for _ in range(rounds):
            self.now_ms += PLACEMENT_SETTLE_MS
            for to, agent in self.agents.items():
                agent.spec = spec
                for of in agent.reported.keys() | self.agents.keys():
                    self.tell(of, to)
            plans = [agent.look(self.now_ms) for agent in self.agents.values()]
        return plans

    def runners(self, name: str) -> set[int]:
        return {number for number, agent in self.agents.items() if name in agent.runs}


specs = st.lists(
    st.builds(
        lambda name, cpu, count, shape: DaemonSpec(
            name=name,
            command=["x"],
            resources=Resources(cpu=cpu) if cpu else None,
            **([{"all": True}, {"on": "node=n2"}] + [{"count": count}] * 5)[shape],
        ),
        st.sampled_from("abcdefgh"),
        st.sampled_from([0, 1, 1, 2, 3]),
        st.integers(1, 3),
        st.integers(0, 6),
    ),
    max_size=8,
    unique_by=lambda daemon: daemon.name,
).map(lambda daemons: FleetSpec(daemon=daemons))
steps = st.lists(
    st.tuples(
        st.sampled_from(["tell", "tell", "look", "look", "spec", "kill", "join"]),
        st.integers(1, 5),
        st.integers(1, 5),
        st.integers(0, 1_500),
    ),
    max_size=40,
)


def agent(number: int, spec: FleetSpec) -> Agent:
    capacity = Capacity(2000 + 1000 * (number % 3), None)
    return Agent(Candidate(number, f"n{number}", "compute", capacity=capacity), spec)


@given(specs, specs, steps)
def test_nodes_with_complete_views_agree_and_none_has_more_than_fits(
    first: FleetSpec, second: FleetSpec, played: list[tuple[str, int, int, int]]
) -> None:
    mesh = Mesh({number: agent(number, first) for number in range(1, 5)})
    for what, one, other, passed_ms in played:
        mesh.now_ms += passed_ms
        if what == "tell":
            mesh.tell(one, other)
        elif what == "kill":
            mesh.agents.pop(one, None)
        elif what == "join":
            mesh.agents.setdefault(one, agent(one, second))
        elif one in mesh.agents:
            mesh.agents[one].spec = second if what == "spec" else mesh.agents[one].spec
            mesh.agents[one].look(mesh.now_ms)
    plans = mesh.settle(second)
    assert all(plan.placed == plans[0].placed for plan in plans)
    for number, each in mesh.agents.items():
        millicores = sum(spec.resources.millicores for spec in each.runs.values() if spec.resources)
        assert millicores <= (each.me.capacity.millicores or 0)
        assert each.runs.keys() == {name for name, ids in plans[0].placed.items() if number in ids}
    for daemon in second.daemon if plans else ():
        runners, count = mesh.runners(daemon.name), wanted_count(daemon)
        assert count is None or len(runners) <= count
        if count is not None and len(runners) < count and not daemon.on:
            assert daemon.resources or len(runners) == len(mesh.agents)
    before = {name: mesh.runners(name) for name in plans[0].placed} if plans else {}
    mesh.settle(second)
    assert before == {name: mesh.runners(name) for name in before}, "and then nothing moves"


@given(
    specs, st.integers(1, 4), specs, st.lists(st.tuples(st.integers(1, 5), st.integers(1, 5)), max_size=20)
)
def test_running_daemon_stays_when_nodes_or_daemons_change(
    spec: FleetSpec, gone: int, more: FleetSpec, heard: list[tuple[int, int]]
) -> None:
    mesh = Mesh({number: agent(number, spec) for number in range(1, 5)})
    mesh.settle(spec)
    before = {d.name: mesh.runners(d.name) - {gone} for d in spec.daemon}
    del mesh.agents[gone]
    names = {daemon.name for daemon in spec.daemon}
    after = FleetSpec(daemon=[*spec.daemon, *(d for d in more.daemon if d.name not in names)])
    mesh.agents[5] = agent(5, after)
    for at, (one, other) in enumerate(heard):
        mesh.tell(one, other)
        if other in mesh.agents:
            mesh.agents[other].spec = after if at % 2 else mesh.agents[other].spec
            mesh.agents[other].look(mesh.now_ms)
            assert all(other in mesh.runners(name) for name, nodes in before.items() if other in nodes)
    mesh.settle(after)
    for name, nodes in before.items():
        assert nodes <= mesh.runners(name) or _doubled(mesh, after, name)


def _doubled(mesh: Mesh, spec: FleetSpec, name: str) -> bool:
    """The daemon ran once too often for a while, as two nodes had not heard of each other; one of them continued."""
    count = next(wanted_count(daemon) for daemon in spec.daemon if daemon.name == name)
    return count is not None and len(mesh.runners(name)) == count
