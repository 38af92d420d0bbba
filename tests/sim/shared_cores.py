"""A simulated network whose agents share processors: work takes time, and delays the work of the other agents.

The scheduler is round robin. Each agent runs turns of an event loop: a batch of datagrams, its links, its timers. Links
follow `ConnectionPool`, with its constants, because a login costs more than all other work of the failure detector.
"""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any, ClassVar

from agent.mesh.network.connections import DIAL_TIMEOUT_S, GOSSIP_HEAD_START_S, QUEUED_DIALS_MAX
from agent.mesh.network.open_links import IDLE_CLOSE_S
from agent.node.upkeep import UPKEEP_S
from discovery.member import Addr
from discovery.swim import Changed, PersistIncarnation, PushPull, Send, SendOverLink, Sentinels
from discovery.udp_mux import RECEIVE_BATCH
from tests.sim.net import Net, SimNode

COST_MS = {
    "wake-up": 0.3,
    "timers": 0.05,
    "receive": 0.15,
    "send": 0.08,
    "sign": 0.05,
    "verify": 0.18,
    "login step": 1.9,
    "call": 0.4,
    "push/pull": 2.5,
    "event": 0.1,
    "subscribers": 1.2,
    "persist": 1.0,
    "upkeep": 7.5,
}
"""Processor time of each kind of work, measured on real agents in a mesh of 100."""
LOGIN_STEPS = 8
"""A login takes four round trips."""
SLICE_S = 0.003
SOCKET_PACKETS = 1_000

Action = Callable[[], object]
Work = tuple[str, Action]
"""A key of `COST_MS`, and the action that costs that much."""


def nothing() -> None:
    pass


@dataclass
class Process:
    """Pending work of one agent."""

    datagrams: deque[Work] = field(default_factory=deque)
    ready: list[Work] = field(default_factory=list)
    """Work for the next turn of the event loop, other than datagrams."""
    turn: deque[Work] = field(default_factory=deque)
    """Remaining work of the current turn."""
    owed_s: float = 0.0
    """Processor time that the agent needs before it can start further work."""
    is_scheduled: bool = False
    is_timer_due: bool = False
    have_members_changed: bool = False
    queued_dials: dict[int, list[Action]] = field(default_factory=dict)
    """Actions that wait for a background link, by the index of its target."""
    used_dial_slots: int = 0

    @property
    def has_work(self) -> bool:
        return bool(self.turn or self.datagrams or self.ready or self.is_timer_due)


class SharedCores(Net):
    """A settled mesh of `size` agents on `cores` processors."""

    def __init__(self, seed: int, size: int, cores: float) -> None:
        super().__init__(seed, one_host=True)
        self.cores = cores
        self.used_s: Counter[str] = Counter()
        """Processor time of all agents, by kind of work."""
        self.logins = 0
        self._processes = [Process() for _ in range(size)]
        self._run_queue: deque[SimNode] = deque()
        self._is_running = False
        self._open_until: dict[frozenset[int], float] = {}
        self._dialling: dict[tuple[int, int], list[tuple[Action, Action]]] = {}
        self.stage(size)
        for node in self.nodes:
            for sentinel in node.wanted:
                self._open_until[frozenset((node.id, sentinel))] = inf
            # Staged nodes start at the same moment, which real agents don't.
            node.swim.view.timers.set("tick", node.clock(self.now) + 4 * self.rng.random())
            self.at(self.now + UPKEEP_S * self.rng.random(), self._upkeep, node)
            self.after(node)

    # faults and measurements

    def compute(self, node: SimNode, seconds: float) -> None:
        """Blocks the agent's event loop with work that takes this much processor time."""
        self._processes[node.index].owed_s += seconds
        self._schedule(node)

    def resume(self, node: SimNode) -> None:
        node.paused = False
        self._schedule(node)

    def load(self, seconds: float) -> float:
        """Lets time pass, and returns the mean number of cores that the agents used."""
        before_s = self.used_s.total()
        self.run(seconds)
        return (self.used_s.total() - before_s) / seconds

    # scheduler

    def _submit(self, node: SimNode, kind: str, action: Action) -> None:
        self._processes[node.index].ready.append((kind, action))
        self._schedule(node)

    def _charge(self, node: SimNode, kind: str, count: int = 1) -> None:
        cost_s = count * COST_MS[kind] / 1000
        self._processes[node.index].owed_s += cost_s
        self.used_s[kind] += cost_s

    def _schedule(self, node: SimNode) -> None:
        process = self._processes[node.index]
        if process.is_scheduled:
            return
        process.is_scheduled = True
        self._run_queue.append(node)
        if not self._is_running:
            self._is_running = True
            self.at(self.now, self._start_slice)

    def _start_slice(self) -> None:
        while self._run_queue:
            node = self._run_queue.popleft()
            process = self._processes[node.index]
            if not self._listens(node):
                process.is_scheduled = False
                continue
            while process.owed_s < SLICE_S and process.has_work:
                self._run_next_work(node, process)
            used_s = min(process.owed_s, SLICE_S)
            process.owed_s -= used_s
            # An agent can use only one core, however many are free.
            busy_cores = min(self.cores, 1 + len(self._run_queue))
            self.at(self.now + used_s / busy_cores, self._end_slice, node, process)
            return
        self._is_running = False

    def _end_slice(self, node: SimNode, process: Process) -> None:
        if process.owed_s > 0 or process.has_work:
            self._run_queue.append(node)
        else:
            process.is_scheduled = False
        self._start_slice()

    def _run_next_work(self, node: SimNode, process: Process) -> None:
        if not process.turn:
            self._begin_turn(node, process)
        kind, action = process.turn.popleft()
        signed, verified = self.keys.made, self.keys.checked
        action()
        self.after(node)
        self._charge(node, kind)
        self._charge(node, "sign", self.keys.made - signed)
        self._charge(node, "verify", self.keys.checked - verified)
        if process.have_members_changed and not process.turn:
            process.have_members_changed = False
            self._charge(node, "subscribers")

    def _begin_turn(self, node: SimNode, process: Process) -> None:
        self._charge(node, "wake-up")
        for _ in range(min(RECEIVE_BATCH, len(process.datagrams))):
            process.turn.append(process.datagrams.popleft())
        process.turn.extend(process.ready)
        process.ready.clear()
        if process.is_timer_due:
            process.is_timer_due = False
            process.turn.append(("timers", partial(self.call, node, "wake")))

    # inputs

    def _upkeep(self, node: SimNode) -> None:
        self._submit(node, "upkeep", lambda: self.at(self.now + UPKEEP_S, self._upkeep, node))

    def _wake(self, node: SimNode, due: float) -> None:
        if node.wake_at == due:
            node.wake_at = inf
            self._processes[node.index].is_timer_due = True
            self._schedule(node)

    def _deliver(self, source: SimNode, target: SimNode, body: bytes, sender: int) -> None:
        datagrams = self._processes[target.index].datagrams
        if not target.up:
            super()._deliver(source, target, body, sender)
        elif len(datagrams) < SOCKET_PACKETS:
            datagrams.append(("receive", partial(self.call, target, "receive", body, sender, source.addr)))
            self._schedule(target)

    # links

    def _use_link(self, node: SimNode, target: SimNode) -> bool:
        """Returns True if a link between the two is open, and postpones its closing."""
        if self._open_until.get(frozenset((node.id, target.id)), -inf) < self.now:
            return False
        self._keep_open(node, target)
        return True

    def _keep_open(self, node: SimNode, target: SimNode) -> None:
        pair = frozenset((node.id, target.id))
        self._open_until[pair] = max(self._open_until.get(pair, -inf), self.now + IDLE_CLOSE_S)

    def _log_in(self, node: SimNode, target: SimNode, on_open: Action, on_timeout: Action = nothing) -> None:
        """Models `ConnectionPool._dial_once`."""
        key = (node.index, target.index)
        if key in self._dialling:
            self._dialling[key].append((on_open, on_timeout))
            return
        waiters = self._dialling[key] = [(on_open, on_timeout)]
        self.logins += 1

        def advance(step: int) -> None:
            if self._dialling.get(key) is not waiters:
                return
            if step < LOGIN_STEPS:
                self._submit(node if step % 2 else target, "login step", partial(advance, step + 1))
                return
            del self._dialling[key]
            self._keep_open(node, target)
            self.call(node, "link_opened", target.id, target.addr)
            self._submit(target, "event", partial(self.call, target, "link_responded", node.id))
            for opened, _ in waiters:
                opened()

        def give_up() -> None:
            if self._dialling.get(key) is waiters:
                del self._dialling[key]
                for _, timed_out in waiters:
                    timed_out()

        self.at(self.now + DIAL_TIMEOUT_S * node.swim.slowness, self._submit, node, "event", give_up)
        advance(0)

    def _queued_link(self, node: SimNode, target: SimNode, on_open: Action) -> None:
        """Models `ConnectionPool._queued_link`."""
        if self._use_link(node, target):
            on_open()
            return
        self._processes[node.index].queued_dials.setdefault(target.index, []).append(on_open)
        self._dial_queued(node)

    def _dial_queued(self, node: SimNode) -> None:
        process = self._processes[node.index]

        def release_slot(actions: list[Action]) -> None:
            process.used_dial_slots -= 1
            for action in actions:
                action()
            self._dial_queued(node)

        if process.queued_dials and process.used_dial_slots < QUEUED_DIALS_MAX:
            index = next(iter(process.queued_dials))
            actions = process.queued_dials.pop(index)
            process.used_dial_slots += 1
            if self._use_link(node, self.nodes[index]):
                release_slot(actions)
            else:
                self._log_in(
                    node, self.nodes[index], partial(release_slot, actions), partial(release_slot, [])
                )

    # effects

    def _send(self, node: SimNode, effect: Send) -> None:
        self._charge(node, "send")
        super()._send(node, effect)

    def _over_link(self, node: SimNode, effect: SendOverLink) -> None:
        """Models `ConnectionPool._send_gossip`: tries the open link, and after its head start a new link too."""
        target = self.by_id[effect.node]
        source: Addr = (node.addr[0], 50_000 + node.index)
        is_answered = False

        def request() -> None:
            self._submit(target, "call", respond)

        def respond() -> None:
            self.call(target, "receive", effect.body, node.id, source)
            self._submit(node, "call", finish)

        def finish() -> None:
            nonlocal is_answered
            is_answered = True
            self.call(node, "link_responded", target.id)

        def try_new_link() -> None:
            if effect.dial and not is_answered:
                self._log_in(node, target, request)

        if self._use_link(node, target):
            request()
            head_start_s = GOSSIP_HEAD_START_S * node.swim.slowness
            self.at(self.now + head_start_s, self._submit, node, "event", try_new_link)
        else:
            try_new_link()

    def _push_pull(self, node: SimNode, effect: PushPull) -> None:
        target = self.by_id[effect.node]
        request = node.swim.push_pull_request(node.clock(self.now))

        def respond() -> None:
            answer = self.call(target, "push_pull_response", request, node.id)
            self._submit(node, "push/pull", partial(merge, answer))

        def merge(answer: bytes) -> None:
            self.call(node, "link_responded", target.id)
            self.call(node, "push_pull_merge", answer, target.id)

        self._queued_link(node, target, partial(self._submit, target, "push/pull", respond))

    def _sentinels(self, node: SimNode, effect: Sentinels) -> None:
        node.wanted = effect.nodes
        if self.now > 0:  # the first sentinels are staged
            for sentinel in effect.nodes:
                self._queued_link(node, self.by_id[sentinel], nothing)

    def _changed(self, node: SimNode, effect: Changed) -> None:
        self._charge(node, "event")
        self._processes[node.index].have_members_changed = True
        super()._changed(node, effect)

    def _persist(self, node: SimNode, effect: PersistIncarnation) -> None:
        self._charge(node, "persist")
        super()._persist(node, effect)

    _DO: ClassVar[dict[type, Callable[[Any, SimNode, Any], None]]] = {
        **Net._DO,
        Send: _send,
        SendOverLink: _over_link,
        PushPull: _push_pull,
        Sentinels: _sentinels,
        Changed: _changed,
        PersistIncarnation: _persist,
    }
