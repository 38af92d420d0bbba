"""Assignments of a node: the intents for its engine, by the spec, the resources and the view of the mesh."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from agent.chain.admin.admin_state import AdminState, Desired
from agent.context.node_topics import NodeTopics
from agent.operations import assignments as room
from agent.operations.assignments import Assignments
from agent.programs.reconciler.inputs import DaemonIntent, Surveyed
from agent.spec.spec_file import DaemonSpec, FleetSpec, Resources
from agent.system.runtime.shutdown import Shutdown
from discovery.identity import Identity, id_text
from discovery.lifecycle import State
from discovery.member import Member, Record, SignedRecord

ME, OTHER = (Identity.from_seed(bytes(31) + bytes([n])) for n in (1, 2))
SEALED = SignedRecord(b"", bytes(64))


def member(of: Identity, **fields: Any) -> Member:
    record = Record(
        pub=of.pub,
        mesh="alpha",
        name=f"n{of.id % 97}",
        kind="compute",
        incarnation=1,
        version=1,
        state=State.ALIVE,
        addrs=[],
        **{"millicores": 4000, "memory_mib": 4096, **fields},
    )
    return Member(record, SEALED, State.ALIVE, 0.0, 0.0, 0.0)


class Host:
    """A node around `wanted`, as far as it looks at one. `printed`: what its engine was told, the latest of each."""

    def __init__(
        self,
        *daemons: DaemonSpec,
        adopted: tuple[str, ...] = (),
        kept: Any = None,
        blind: bool = False,
        me: Identity = ME,
    ) -> None:
        self.me = me
        self.printed: dict[str, DaemonIntent] = {}
        self.facts: dict[str, Any] = {} if kept is None else {"taken_on": kept}
        self.swim = SimpleNamespace(local=member(me), members={}, watch_changes=set)
        self.admin = AdminState(nodes={})
        self.chains = SimpleNamespace(
            admin=SimpleNamespace(state=lambda: self.admin),
            spec=FleetSpec(daemon=list(daemons)),
            spec_missing=blind,
            users=SimpleNamespace(set_spec=lambda *reported: None),
        )
        self.there = list(adopted)
        self.adoption = SimpleNamespace(
            set_specs=self._set_specs,
            present=frozenset(),
            running=frozenset(),
            hold_reasons={},
            wanted=frozenset(),
            read_saved_states=lambda specs: {},
        )
        life = SimpleNamespace(joined=True, stopping=None, update=None)
        self.engine = SimpleNamespace(
            has_started=True,
            loop=SimpleNamespace(life=life, state=SimpleNamespace(draining=False, life=life, daemons={})),
            daemons=SimpleNamespace(names=lambda: self.there, set_specs=lambda specs: None),
            adoption=self.adoption,
            begin_daemons=self._begin,
            publish_nowait=self._publish,
            kept_daemons=frozenset,
            update_record=self._update_record,
        )
        self.surveyed = 0
        journal = SimpleNamespace(
            get=lambda key, default, kind: self.facts.get(key) or default, set=self.facts.__setitem__
        )
        place = SimpleNamespace(secrets=SimpleNamespace(why_missing=lambda name: ""))
        self.wanted = Assignments(
            cast(Any, SimpleNamespace(id=me.id, journal=journal, topics=NodeTopics(), folder=place)),
            cast(Any, self.swim),
            Shutdown(),
            cast(Any, self.engine),
            cast(Any, self.chains),
            cast(Any, SimpleNamespace(hold_reasons=lambda wanted, running: {}, elsewhere=set())),
            cast(Any, SimpleNamespace(before_drain=lambda *_: set(), in_drain=lambda *_: set())),
        )

    def _publish(self, event: DaemonIntent | Surveyed) -> None:
        if isinstance(event, Surveyed):
            self.surveyed += 1
        else:
            self.printed[str(event.daemon)] = event

    def _set_specs(self, specs: dict[str, DaemonSpec]) -> None:
        self.adoption.wanted = frozenset(specs)

    async def _begin(self, specs: Any, *, may_run_commands: bool) -> list[str]:
        return list(self.there)

    def _update_record(self) -> None:
        me = self.swim.local
        me.record = msgspec.structs.replace(me.record, keeps=self.wanted.assignment_bits(cordoned=False))

    def reported(self) -> frozenset[str] | None:
        """Returns the daemons in the node's member record, as peers decode them."""
        return self.wanted.claims.bits.decode(self.swim.local.record.keeps)

    def stop(self, name: str, on: Identity, by: str) -> None:
        """An operator's word on the admin chain; what was said of that node before is gone."""
        self.admin.nodes[id_text(on.id)] = Desired(stopped={name: by})
        self.wanted.evaluate()

    def runs(self) -> set[str]:
        return {str(i.daemon) for i in self.printed.values() if i.intent == "run" and not i.held}


def sized(name: str, cpu: float = 1, **fields: Any) -> DaemonSpec:
    return DaemonSpec(name=name, command=["x"], resources=Resources(cpu=cpu), **fields)


def play(*daemons: DaemonSpec, then: Callable[[Host], None], **more: Any) -> None:
    async def inside() -> None:
        host = Host(*daemons, **more)
        await host.wanted.begin()
        try:
            then(host)
        finally:
            host.wanted.close()

    asyncio.run(inside())


@pytest.fixture(autouse=True)
def settled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(room, "JOIN_SETTLE_S", 0.0)


def test_daemon_that_fits_is_reserved_and_one_that_does_not_is_held_with_its_reason() -> None:
    def then(host: Host) -> None:
        host.wanted.evaluate()
        assert host.runs() == {"a", "plain"} and host.reported() == {"a"}
        assert host.printed["b"] == DaemonIntent(
            "b", "run", None, (), host.printed["b"].version, "needs 2 cores, 1 free of 4"
        )

    play(sized("a", 3), sized("b", 2), DaemonSpec(name="plain", command=["x"]), then=then)


def test_daemon_reserved_by_a_peer_is_left_to_it_and_own_ones_are_kept() -> None:
    def then(host: Host) -> None:
        other = member(OTHER)
        host.swim.members[OTHER.id] = other
        other.record = msgspec.structs.replace(other.record, keeps=host.wanted.claims.bits.encode({"a", "c"}))
        host.wanted.evaluate()
        assert host.runs() == {"b"} == host.reported()

    play(sized("a"), sized("b"), sized("c"), adopted=("b",), then=then)


def test_daemons_adopted_or_reserved_before_an_update_are_published_before_the_first_evaluation() -> None:
    def then(host: Host) -> None:
        assert host.reported() == {"a", "b"}
        host.wanted.hand_over()
        assert host.facts["taken_on"] == ["a", "b"]

    play(sized("a"), sized("b"), sized("c"), adopted=("a",), kept=["b", "gone"], then=then)


def test_daemon_that_runs_on_a_peer_stays_there_and_own_ones_are_published() -> None:
    plain = [DaemonSpec(name=name, command=["x"]) for name in "abcdefgh"]

    def then(host: Host) -> None:
        bits = host.wanted.claims.bits
        others = frozenset("aceg")
        host.swim.members[OTHER.id] = member(OTHER, keeps=bits.encode((), others), back_within_s=180)
        host.wanted.evaluate()
        published = bits.decode_running(host.swim.local.record.keeps)
        assert host.runs() == published != frozenset() and not host.runs() & others
        host.wanted.hand_over()
        assert host.facts["taken_on"] == sorted(host.runs())

    play(*plain, then=then)


def test_reason_why_a_daemon_ended_is_its_new_place_or_the_spec() -> None:
    def then(host: Host) -> None:
        host.wanted.evaluate()
        assert host.wanted.stop_reason("a") == "" and host.runs() == {"a"}
        taken = host.wanted.claims.bits.encode((), {"a"})
        other = host.swim.members[OTHER.id] = member(OTHER, keeps=taken, back_within_s=180)
        host.wanted.claims.running_by_node()
        host.wanted._running = frozenset()
        host.wanted.evaluate()
        assert host.wanted.stop_reason("a") == f"it runs on {other.record.name}"
        assert host.wanted.stop_reason("ghost") == "removed from the spec"

    play(DaemonSpec(name="a", command=["x"]), then=then)


def test_drained_node_gives_up_its_reserved_daemons_at_once_and_for_good() -> None:
    def then(host: Host) -> None:
        host.wanted.evaluate()
        assert host.reported() == {"a"}
        other = member(OTHER, keeps=host.wanted.claims.bits.encode({"a"}))
        host.engine.loop.state.draining = True
        host.wanted.evaluate()
        assert host.reported() == frozenset()
        host.swim.members[OTHER.id] = other
        host.wanted.evaluate()
        assert host.runs() == set()
        host.engine.loop.state.draining = False
        host.wanted.evaluate()
        assert host.runs() == set() and host.reported() == frozenset()

    play(sized("a"), then=then)


def test_drained_node_takes_back_only_what_no_other_node_has_taken() -> None:
    def then(host: Host) -> None:
        host.wanted.evaluate()
        assert host.runs() == {"a", "b"}
        me, host.engine.kept_daemons = host.swim.local, lambda: frozenset("ab")
        me.record = msgspec.structs.replace(me.record, cordoned=True)
        host.engine.loop.state.draining = True
        taken = host.wanted.claims.bits.encode((), {"a"})
        host.swim.members[OTHER.id] = member(OTHER, keeps=taken, back_within_s=180)
        host.wanted.evaluate()
        assert host.runs() == {"b"}
        me.record = msgspec.structs.replace(me.record, cordoned=False)
        host.engine.loop.state.draining = False
        host.wanted.evaluate()
        assert "a" not in host.runs()

    play(DaemonSpec(name="a", command=["x"]), DaemonSpec(name="b", command=["x"]), then=then)


def test_node_with_a_missing_spec_leaves_running_daemons_alone_until_it_arrives() -> None:
    def then(host: Host) -> None:
        host.wanted.evaluate()
        assert host.printed == {} and not host.surveyed
        host.chains.spec_missing = False
        host.wanted.apply_spec(host.chains.spec)
        assert host.printed["stray"].intent == "stop" and host.surveyed == 1, (
            "once, and behind what shall run"
        )
        host.wanted.evaluate()
        assert host.surveyed == 1

    play(adopted=("stray",), blind=True, then=then)
    play(adopted=("stray",), then=lambda host: assert_stopped(host, "stray"))


def assert_stopped(host: Host, name: str) -> None:
    assert host.printed[name].intent == "stop"


def test_daemon_class_is_held_until_the_resources_it_declares_are_free() -> None:
    inner = DaemonSpec(name="inner", entry_point="inner", all=True)

    def then(host: Host) -> None:
        host.wanted.evaluate()
        assert host.runs() == {"a", "inner"} and host.wanted.required_resources("inner") is None
        assert not host.wanted.admit("inner", Resources(cpu=2))
        assert host.printed["inner"].held == "needs 2 cores, 1 free of 4" and host.runs() == {"a"}
        assert host.wanted.required_resources("inner") == Resources(cpu=2)
        host.chains.spec = FleetSpec(daemon=[sized("a", 2), inner])
        host.wanted.apply_spec(host.chains.spec)
        assert host.runs() == {"a", "inner"} and host.wanted.admit("inner", Resources(cpu=2))
        host.there = ["a", "inner"]
        host.chains.spec = FleetSpec(daemon=[sized("a", 3), inner])
        host.wanted.apply_spec(host.chains.spec)
        assert host.runs() == {"a", "inner"}, "what runs is not ended"
        assert host.reported() == {"a"}, "others do not count on what only this node knows"

    play(sized("a", 3), inner, then=then)


def test_daemon_stopped_by_an_operator_is_held_here_and_started_nowhere_else() -> None:
    def then(host: Host) -> None:
        host.stop("b", OTHER, "ops2")
        assert host.runs() == {"a"}
        host.stop("a", ME, "ops1")
        assert host.printed["a"].held == "stopped by ops1" and host.runs() == set()
        assert host.reported() == {"a"}, "its place and its room stay its own"
        host.admin.nodes.clear()
        host.wanted.evaluate()
        assert host.runs() == {"a", "b"}

    play(sized("a"), DaemonSpec(name="b", command=["x"]), then=then)


def adopted_unit(**fields: Any) -> DaemonSpec:
    return DaemonSpec(name="web", unit="nginx.service", **({"all": True} | fields))


def test_adopted_unit_runs_where_it_exists_and_is_left_alone_where_the_selector_excludes_the_node() -> None:
    def then(host: Host) -> None:
        host.wanted.evaluate()
        assert host.adoption.wanted == {"web"} and host.runs() == set()
        host.adoption.present = frozenset({"web"})
        host.wanted.evaluate()
        assert host.runs() == {"web"}
        host.adoption.running = frozenset({"web"})
        host.chains.spec = FleetSpec(daemon=[adopted_unit(on="kind=gateway")])
        host.adoption.present = host.adoption.running = frozenset()  # the state after `set_specs`
        host.wanted.evaluate()
        assert host.adoption.wanted == frozenset()
        assert host.printed["web"].intent == "none"  # neither run nor stop

    play(adopted_unit(), then=then)


def test_adopted_unit_stopped_on_its_host_is_held() -> None:
    def then(host: Host) -> None:
        host.adoption.present, host.adoption.hold_reasons = frozenset({"web"}), {"web": "stopped on its host"}
        host.wanted.evaluate()
        assert host.printed["web"].held == "stopped on its host"

    play(adopted_unit(), then=then)


def test_adopted_unit_with_a_count_is_stopped_on_outranked_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(room, "JOIN_SETTLE_S", 0.0)

    def then(host: Host) -> None:
        host.adoption.present = host.adoption.running = frozenset({"web"})
        host.wanted.evaluate()
        assert host.reported() == {"web"}
        other = member(OTHER, keeps=host.swim.local.record.keeps)
        host.swim.members = {OTHER.id: other}
        host.wanted._settling = room.HandoverDelay(0)
        host.wanted.evaluate()
        mine = host.wanted.plan is not None and host.wanted.plan.placed["web"] == (ME.id,)
        assert host.printed["web"].intent == ("run" if mine else "stop")
        host.swim.members = {OTHER.id: member(OTHER)}  # the other node doesn't have that unit
        host.wanted.evaluate()
        assert host.runs() == {"web"}

    play(adopted_unit(all=False, count=1), then=then)
