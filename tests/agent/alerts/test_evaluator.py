"""Tests that one cause is one message: rows of a mesh go in, notifications come out."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Callable, Coroutine, Iterable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from agent.alerts import delivery, evaluator, recent_starts
from agent.alerts.alert_record import Alert, KnownAlerts
from agent.alerts.alert_silence import alert_locator
from agent.alerts.evaluator import Evaluator
from agent.alerts.partition import MeshSight
from agent.alerts.receivers import Receivers
from agent.core.chain.admin.admin_state import Acked, AdminState, Silence
from agent.core.spec.alert_rules import VIEWS
from agent.core.spec.builtin_alerts import rules_in_force
from agent.core.spec.parser import read_spec
from agent.core.views.daemons import Daemons
from agent.core.views.failures import Failures
from discovery.identity import id_text
from discovery.lifecycle import State

ME = 1


def in_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Runs a test in an event loop of its own."""

    @functools.wraps(test)
    def run(*args: Any, **named: Any) -> None:
        asyncio.run(test(*args, **named))

    return run


class Mesh:
    """Stands for all that an evaluator knows: the rows of a mesh of `size` nodes, of which it is n1."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, tmp_path: Any, spec: str, size: int = 4) -> None:
        self.sent: list[tuple[str, str, str]] = []
        """(receiver, state, text) of each notification."""
        self.states = dict.fromkeys(range(1, size + 1), "alive")
        self.daemons: list[dict[str, Any]] = []
        self.failures: list[dict[str, Any]] = []
        self.reasons: dict[int, str] = {}
        """Reasons of degraded nodes."""
        self.planned: set[str] = set()
        self.evidence = "silent"
        self.receivers_work = True
        self._changed = set(self.states)
        self.swim = SimpleNamespace(members={}, present={}, tombstones={}, request_loads=self._answer)
        self.swim.join = lambda addrs, now: None
        self.answers = True
        pool = SimpleNamespace(swim=self.swim, flush=lambda: None)
        self.spec = {
            alert.name: alert for alert in rules_in_force(read_spec(spec).alert) if alert.name in spec
        }
        self.known_alerts, self.contacts = KnownAlerts(), Receivers(tmp_path)
        self.is_settled, self.start_timeouts_s = True, dict[str, float]()
        monkeypatch.setattr(evaluator, "POLL_EVERY_S", dict.fromkeys(VIEWS, 0.01))
        monkeypatch.setattr(evaluator, "ENDS_WAIT_S", 0.05)
        monkeypatch.setattr(recent_starts, "PLACING_S", 0.05)
        monkeypatch.setattr(delivery, "RETRY_FIRST_S", 0.01)
        monkeypatch.setattr(delivery, "dispatch", self._dispatch)
        self.evaluator = Evaluator(
            self,  # type: ignore[arg-type]
            mesh="alpha",
            node=ME,
            name="n1",
            rows=self,  # type: ignore[arg-type]
            remote_rows=SimpleNamespace(rows=self._daemon_rows),  # type: ignore[arg-type]
            sight=MeshSight(pool, 0.0),  # type: ignore[arg-type]
            state=AdminState(),
        )

    # the mesh

    def change(self, state: str, *nodes: int) -> None:
        """Changes the state of nodes."""
        for node in nodes:
            self.states[node] = state
        self._changed.update(nodes)
        self._update_swim()
        self.evaluator.wake()

    def run_daemons(self, node: int, *names: str, state: str = "running") -> None:
        """Replaces the daemons of a node."""
        ours = [
            row for row in self.daemons if id_text(node) not in (row["node_id"], *row.get("absent_nodes", ()))
        ]
        about = {"node": f"n{node}", "node_id": id_text(node), "mesh": "alpha", "intent": "run"}
        self.daemons = [*ours, *({"name": name, "state": state, **about} for name in names)]

    def lose_daemons(self, node: int) -> None:
        """Reports the daemons of a dead node as the other nodes do: as lost, and as missing."""
        for row in [row for row in self.daemons if row["node_id"] == id_text(node)]:
            row |= {"last_state": row["state"], "state": None}
            missing = {"wanted": 1, "placed": 0, "absent_nodes": [id_text(node)], "state": None}
            self.daemons.append({"name": row["name"], "mesh": "alpha", "node_id": None, **missing})

    def _update_swim(self) -> None:
        now, gone = time.monotonic(), {"dead", "leaving"}
        others = {node: state for node, state in self.states.items() if node != ME}
        old = self.swim.present
        self.swim.present = {
            node: old.get(node) or SimpleNamespace(last_seen=now, vitals_at=None)
            for node, state in others.items()
            if state not in gone
        }
        self.swim.members = {
            node: SimpleNamespace(state=State.DEAD, since=now) for node, s in others.items() if s == "dead"
        }

    def _answer(self, now: float, newer_than: float) -> None:
        for member in self.swim.present.values() if self.answers else ():
            member.last_seen = time.monotonic()

    # what the evaluator asks for

    def changes(self, *, every_row: bool, figures: bool) -> tuple[list[dict[str, Any]], set[str]]:
        nodes, self._changed = self.states if every_row else self._changed, set()
        return [
            {
                "id": id_text(node),
                "name": f"n{node}",
                "mesh": "alpha",
                "kind": "compute",
                "state": self.states[node],
                "since_ms": 0,
                "last_seen_ms": 0,
                "evidence": {"kind": self.evidence, "by": [], "text": "no answer"},
                "reason": self.reasons.get(node),
            }
            for node in nodes
        ], set()

    def is_present(self, node_id: str) -> bool:
        return self.states.get(int(node_id, 16)) not in (None, "dead", "leaving")

    async def _daemon_rows(self, view: str) -> tuple[list[Any], set[str]]:
        now = time.monotonic()
        return Failures.read(self.failures, now) if view == "failures" else Daemons.read(
            self.daemons, now
        ), set()

    def is_notifier(self, name: str) -> bool:
        return True

    async def catch_up(self) -> None: ...

    async def last_daemons(self, node: str) -> list[str]:
        return sorted({row["name"] for row in self.daemons if row["node_id"] == node})

    async def commit(self, alerts: Iterable[Any]) -> None:
        for alert in alerts:
            self.known_alerts.put(alert)

    def emit(self, *about: Any) -> None: ...

    def report_failure(self, *about: Any) -> None: ...

    def hand_over(self, name: str) -> bool:
        return False

    async def _dispatch(
        self, contacts: Receivers, alert: Any, word: Any, only: Any, skip: Any
    ) -> tuple[list[str] | None, dict[str, str]]:
        names = [r.name for r in contacts.receivers_for(alert) if r.name not in skip]
        if names and not self.receivers_work:
            return None, dict.fromkeys(names, "no route")
        self.sent += [(name, word.fields["state"], word.fields["text"].partition("\n")[0]) for name in names]
        return [], {}

    def crash(self, node: int, name: str) -> None:
        """Reports a daemon that crashes again and again, as all views show it."""
        self.run_daemons(node, name, state="crash_looping")
        self.reasons[node] = f"daemon {name} crash-looping"
        about = {"node": f"n{node}", "node_id": id_text(node), "mesh": "alpha", "age_ms": 8000}
        self.failures = [{"at_ms": 1, "source": "daemon", "target": name, "reason": "exit status 1", **about}]
        self.change("degraded", node)

    # the test

    async def messages(self, count: int) -> list[tuple[str, str, str]]:
        """Waits for so many notifications, and a little longer; returns all since the last call."""
        for _ in range(6000):
            if len(self.sent) < count:
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.15)
        found, self.sent = self.sent, []
        return found

    async def __aenter__(self) -> Mesh:
        self._update_swim()
        self.task = asyncio.create_task(self.evaluator.run())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.evaluator.close()
        await self.task


def rule(name: str, when: str, to: str = "a", **more: str) -> str:
    keys = "".join(f'{key} = "{value}"\n' for key, value in more.items())
    return f'[[alert]]\nname = "{name}"\nwhen = "{when}"\nto = ["json://127.0.0.1/{to}"]\n{keys}'


HOST = rule("host down", "fleet state:dead")
DAEMONS = rule("daemon down", "daemons !state:running")
NAMES = [f"d{n:02}" for n in range(20)]


@pytest.mark.parametrize(
    "spec",
    [
        HOST,
        DAEMONS,
        HOST + DAEMONS,
        DAEMONS + HOST,
        DAEMONS + rule("host down", "fleet state:dead", **{"for": "200ms"}),
        HOST + rule("not alive", "fleet !state:alive") + DAEMONS + rule("d03", "daemons d03 !state:running"),
    ],
)
@in_loop
async def test_host_that_dies_with_its_daemons_is_one_message_with_their_names(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any, spec: str
) -> None:
    async with Mesh(monkeypatch, tmp_path, spec) as mesh:
        mesh.run_daemons(2, *NAMES)
        assert await mesh.messages(0) == []
        mesh.lose_daemons(2)
        mesh.change("dead", 2)
        ((_, state, text),) = await mesh.messages(1)
        assert state == "firing" and text.startswith("n2 is dead") and text.endswith(", ".join(NAMES))
        mesh.run_daemons(2, *NAMES, state="starting")
        mesh.change("alive", 2)
        await asyncio.sleep(0.1)
        mesh.run_daemons(2, *NAMES)
        ((_, state, text),) = await mesh.messages(1)
        assert state == "over" and text.startswith("n2 is back after ")


@pytest.mark.parametrize("trouble", ["busy", "crash"])
@in_loop
async def test_host_that_was_in_trouble_before_it_died_is_back_in_one_message(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any, trouble: str
) -> None:
    spec = (
        HOST + rule("degraded", "fleet state:degraded") + DAEMONS + rule("other", "fleet state:degraded", "b")
    )
    async with Mesh(monkeypatch, tmp_path, spec) as mesh:
        if trouble == "busy":
            mesh.reasons[2] = "cpu over 95 %"
            mesh.change("degraded", 2)
        else:
            mesh.crash(2, "web")
        assert [state for _, state, _ in await mesh.messages(2)] == ["firing"] * 2
        mesh.lose_daemons(2)
        mesh.change("dead", 2)
        ((_, _, text),) = await mesh.messages(1)
        assert text.startswith("n2 is dead")
        mesh.reasons.clear()
        mesh.run_daemons(2, "web")
        mesh.change("alive", 2)
        found = sorted(await mesh.messages(2))
        assert [(to[-1], state) for to, state, _ in found] == [("a", "over"), ("b", "over")]
        assert found[0][2].startswith("n2 is back after ")


@in_loop
async def test_host_that_was_shut_down_alerts_as_soon_as_it_is_missed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    async with Mesh(monkeypatch, tmp_path, HOST) as mesh:
        mesh.planned = {id_text(2)}
        mesh.change("leaving", 2)
        assert await mesh.messages(0) == []
        mesh.planned, mesh.evidence = set(), "left"
        mesh.change("dead", 2)
        assert [state for _, state, _ in await mesh.messages(1)] == ["firing"]


@pytest.mark.parametrize("spec", [HOST + DAEMONS, DAEMONS])
@in_loop
async def test_host_that_is_missed_after_maintenance_is_one_message(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any, spec: str
) -> None:
    monkeypatch.setattr(evaluator, "PLANNED_GRACE_S", 0.05)
    async with Mesh(monkeypatch, tmp_path, spec) as mesh:
        mesh.planned = {id_text(2)}
        mesh.run_daemons(2, *NAMES, state="failed")
        mesh.change("draining", 2)
        while not mesh.known_alerts.all_firing():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert await mesh.messages(0) == []
        mesh.daemons.clear()
        mesh.change("leaving", 2)
        assert await mesh.messages(0) == []
        mesh.planned, mesh.evidence = set(), "left"
        mesh.change("dead", 2)
        assert [text[:10] for _, _, text in await mesh.messages(1)] == ["n2 is dead"]
        mesh.run_daemons(2, *NAMES)
        mesh.change("alive", 2)
        assert [state for _, state, _ in await mesh.messages(1)] == ["over"]


@in_loop
async def test_each_receiver_hears_of_a_dead_host_once(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    spec = HOST + rule("daemon down", "daemons !state:running", to="b") + rule("also", "fleet state:dead")
    async with Mesh(monkeypatch, tmp_path, spec) as mesh:
        mesh.run_daemons(2, *NAMES)
        mesh.lose_daemons(2)
        mesh.change("dead", 2)
        assert sorted(to[-1] for to, _, _ in await mesh.messages(2)) == ["a", "b"]


@in_loop
async def test_first_start_is_no_failure_until_it_fails_or_takes_too_long(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    async with Mesh(monkeypatch, tmp_path, DAEMONS) as mesh:
        mesh.start_timeouts_s["slow"] = 0.1
        for state in ("stopped", "starting"):
            mesh.run_daemons(2, *NAMES, state=state)
            assert await mesh.messages(0) == []
        mesh.run_daemons(2, "d00", state="backing_off")
        assert [text for _, _, text in await mesh.messages(1)] == ["d00 on n2 has crashed"]
        mesh.run_daemons(2, "d00")
        ((_, state, text),) = await mesh.messages(1)
        assert (state, text[:20]) == ("over", "d00 on n2 runs again")
        mesh.run_daemons(3, "slow", state="starting")
        assert [text for _, _, text in await mesh.messages(1)] == ["slow on n3 is starting"]


@in_loop
async def test_crashing_daemon_is_one_message_whatever_shows_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    spec = rule("any failure", "failures") + rule("not alive", "fleet !state:alive") + DAEMONS
    async with Mesh(monkeypatch, tmp_path, spec) as mesh:
        mesh.crash(2, "web")
        ((_, state, text),) = await mesh.messages(1)
        assert state == "firing" and "web" in text
        assert len(mesh.known_alerts.all_firing()) == 3


@in_loop
async def test_host_or_daemon_that_fails_again_at_once_is_a_new_message(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    async with Mesh(monkeypatch, tmp_path, rule("any failure", "failures") + HOST + DAEMONS) as mesh:
        for _ in range(2):
            mesh.run_daemons(3, "web", state="backing_off")
            mesh.change("dead", 2)
            assert sorted(state for _, state, _ in await mesh.messages(2)) == ["firing", "firing"]
            mesh.run_daemons(3, "web")
            mesh.change("alive", 2)
            assert sorted(state for _, state, _ in await mesh.messages(2)) == ["over", "over"]
        mesh.crash(3, "web")  # is listed as a failure after the end, too
        mesh.run_daemons(3, "web")
        assert await mesh.messages(0) == []


@pytest.mark.parametrize("more", ["", HOST, DAEMONS])
@in_loop
async def test_degraded_host_that_dies_is_a_new_message(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any, more: str
) -> None:
    async with Mesh(monkeypatch, tmp_path, more + rule("not alive", "fleet !state:alive")) as mesh:
        mesh.change("degraded", 2)
        assert [text for _, _, text in await mesh.messages(1)] == ["n2 is degraded"]
        mesh.change("dead", 2)
        assert [text for _, _, text in await mesh.messages(1)] == ["n2 is dead: no answer"]
        mesh.change("alive", 2)
        assert {(state, text[:17]) for _, state, text in await mesh.messages(1)} == {
            ("over", "n2 is back after ")
        }


@in_loop
async def test_node_without_a_network_reports_only_itself(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    async with Mesh(monkeypatch, tmp_path, HOST + DAEMONS, size=5) as mesh:
        for node in range(2, 6):
            mesh.run_daemons(node, "web")
        await mesh.messages(0)
        mesh.answers = False
        for node in range(2, 6):  # one verdict after the other
            mesh.lose_daemons(node)
            mesh.change("dead", node)
            await asyncio.sleep(0.03)
        ((_, state, text),) = await mesh.messages(1)
        assert state == "firing" and text.startswith("n1 sees only 1 of 5 nodes")
        assert text.endswith("no answer from n2, n3, n4, n5")
        mesh.answers = True
        for node in range(2, 6):
            mesh.run_daemons(node, "web")
            mesh.change("alive", node)
            await asyncio.sleep(0.03)
        ((_, state, text),) = await mesh.messages(1)
        assert state == "over" and text.startswith("n1 sees its mesh again after ")


@pytest.mark.parametrize("sent_by_others", [True, False])
@in_loop
async def test_end_that_others_are_sending_is_not_sent_again_by_a_node_that_was_cut_off(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any, sent_by_others: bool
) -> None:
    async with Mesh(monkeypatch, tmp_path, HOST, size=5) as mesh:
        monkeypatch.setattr(evaluator, "ENDS_WAIT_S", 0.3)
        mesh.answers = False
        mesh.change("dead", 2, 3, 4, 5)
        assert [text[:12] for _, _, text in await mesh.messages(1)] == ["n1 sees only"]
        mesh.answers = True
        about: Any = {"name": "host down", "row": id_text(2), "subject": "n2", "node": "n2", "cause": "dead"}
        dead = Alert(id="theirs", node_id=id_text(2), began_ms=1, told_ms=1, by="n3", owed=True, **about)
        mesh.known_alerts.put(dead)  # the others have sent this
        mesh.change("alive", 2)
        assert await mesh.messages(0) == []
        mesh.change("alive", 3, 4, 5)
        await asyncio.sleep(0.1)
        if sent_by_others:
            mesh.known_alerts.put(msgspec.structs.replace(dead, over_ms=2, told_over_ms=3, by="n3"))
        ends = [text.partition(" after ")[0] for _, _, text in await mesh.messages(2 - sent_by_others)]
        assert sorted(ends) == ["n1 sees its mesh again", "n2 is back"][: 2 - sent_by_others]


@pytest.mark.parametrize("size", [2, 5])
@in_loop
async def test_node_alone_that_reaches_nobody_drops_what_it_had_to_say_of_others(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any, size: int
) -> None:
    async with Mesh(monkeypatch, tmp_path, HOST, size) as mesh:
        mesh.answers = mesh.receivers_work = False
        others = range(2, size + 1)
        mesh.change("dead", *others)
        await asyncio.sleep(0.2)
        mesh.answers = mesh.receivers_work = True
        mesh.change("alive", *others)
        assert await mesh.messages(0) == []
        assert mesh.known_alerts.all_firing() == []


def mute(mesh: Mesh, alert: Alert, how: str) -> None:
    """Acks or silences one alert, as an operator does."""
    if how == "ack":
        state = AdminState(acks={alert.id: Acked("ops1", 0)})
    else:
        locator = alert_locator(alert.id, alert.name, alert.subject)
        state = AdminState(silences={locator: Silence(locator, 2**53, "ops1", 0)})
    mesh.evaluator.admin_changed(state)


@pytest.mark.parametrize("how", ["ack", "silence"])
@in_loop
async def test_muted_death_of_a_host_does_not_mute_the_crash_of_its_daemon(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any, how: str
) -> None:
    async with Mesh(monkeypatch, tmp_path, DAEMONS) as mesh:
        mesh.run_daemons(2, "api")
        assert await mesh.messages(0) == []
        mesh.lose_daemons(2)
        mesh.change("dead", 2)
        assert len(await mesh.messages(1)) == 1
        (alert,) = mesh.known_alerts.all_firing()
        mute(mesh, alert, how)
        await mesh.messages(0)
        mesh.run_daemons(2, "api", state="starting")
        mesh.change("alive", 2)
        await asyncio.sleep(0.05)
        mesh.run_daemons(2, "api", state="crash_looping")
        assert [text for _, state, text in await mesh.messages(1) if state == "firing"] == [
            "api on n2 is in a crash loop"
        ]


@pytest.mark.parametrize("how", ["ack", "silence"])
@in_loop
async def test_silenced_death_of_a_host_is_not_told_again_by_its_daemons(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any, how: str
) -> None:
    async with Mesh(monkeypatch, tmp_path, HOST + DAEMONS) as mesh:
        mesh.run_daemons(2, "api")
        assert await mesh.messages(0) == []
        mesh.change("dead", 2)
        assert len(await mesh.messages(1)) == 1
        (alert,) = mesh.known_alerts.all_firing()
        mute(mesh, alert, how)
        mesh.lose_daemons(2)  # the others find out later what ran there
        assert await mesh.messages(0) == []
        assert len(mesh.known_alerts.all_firing()) == 2


@pytest.mark.parametrize("how", ["ack", "silence"])
@in_loop
async def test_muted_trouble_of_a_host_does_not_mute_its_death(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Any, how: str
) -> None:
    async with Mesh(monkeypatch, tmp_path, rule("not alive", "fleet !state:alive")) as mesh:
        mesh.change("degraded", 2)
        assert len(await mesh.messages(1)) == 1
        (alert,) = mesh.known_alerts.all_firing()
        mute(mesh, alert, how)
        assert await mesh.messages(0) == []
        mesh.change("dead", 2)
        printed = [text for _, state, text in await mesh.messages(1) if state == "firing"]
        assert printed == ["n2 is dead: no answer"]
        (new,) = mesh.known_alerts.all_firing()
        assert new.id != alert.id and not new.quiet
        mute(mesh, new, "silence")
        mesh.change("dead", 2)
        assert await mesh.messages(0) == []
        mesh.change("alive", 2)
        assert [state for _, state, _ in await mesh.messages(1)] == ["over"], (
            "the silence ends with its alert"
        )
