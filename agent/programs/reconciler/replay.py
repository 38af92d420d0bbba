"""Replay of a recorded run in virtual time: the same events give the same actions, byte for byte.

Line 1 has the recorded node (`this_node`), the config fields that differ from the defaults, and the scores known from the
start. Each further line is one event, with the time and in the order in which the node loop folded it. Rules:

- times never decrease; a line that goes back in time is refused, like every other invalid line;
- `shutdown` ends the run, even if lines follow; blank lines and unknown fields are ignored;
- a tick is folded first, then the events polled within it (`polled`, 0 if not recorded), then reconcile writes back;
- with `admit`, the executor is simulated as well: actions wait first in, first out, every dispatch succeeds at once, and
  deferred actions go out between the ticks without being shown. A deferred action that is emitted again keeps its place.
  Outcomes are never simulated: those that matter are recorded events.
"""

import json
import logging
from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from agent.programs.reconciler.actions import Action, document, key_of
from agent.programs.reconciler.admit import ADMIT, Admission, Defer, Verdict
from agent.programs.reconciler.fold import fold
from agent.programs.reconciler.inputs import Event, Id, Shutdown, Tick, decode_line
from agent.programs.reconciler.outbox import Dispatch, Dropped, Outbox
from agent.programs.reconciler.reconcile import run_pass
from agent.programs.reconciler.replica_state import set_scores
from agent.programs.reconciler.snapshot import SnapshotBuilder
from agent.programs.reconciler.snapshot_json import document as snapshot_document
from agent.programs.reconciler.state import EngineState
from agent.programs.reconciler.tuning import EngineConfig, with_overrides
from discovery.errors import LocalError

logger = logging.getLogger(__name__)

NO_LIMIT = 2**31


class RunHeader(msgspec.Struct, frozen=True):
    """The first line of an event recording: the node's id, non-default settings and initial placement scores."""

    this_node: Id
    config: dict[str, object] = {}
    scores: dict[str, dict[str, float | None]] = {}


class Run(msgspec.Struct, frozen=True):
    """A parsed recording of the node loop's events."""

    header: RunHeader
    config: EngineConfig
    events: list[Event]


class BadLine(LocalError):
    """Raised for an invalid line in a recording of events. `number` counts from 1."""

    def __init__(self, number: int, reason: str) -> None:
        super().__init__(f"line {number}: {reason}")
        self.number = number


class _Envelope(msgspec.Struct):
    """Fields that every event line must have."""

    event: str
    at_ms: Annotated[int, Meta(ge=0, le=2**62)]


_envelope = msgspec.json.Decoder(_Envelope)
_header = msgspec.json.Decoder(RunHeader)


def read(lines: Iterable[bytes]) -> Run:
    """Parses a file written by `qd agent --record`. Raises BadLine with an invalid line's number and the reason."""
    number = 0
    header: RunHeader | None = None
    config = EngineConfig()
    events: list[Event] = []
    last_ms = 0
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        if header is None:
            header, config = _read_header(number, line)
            continue
        event = _read_event(number, line)
        if event.at_ms < last_ms:
            raise BadLine(number, f"at_ms {event.at_ms} is before {last_ms}, the time of the event before it")
        last_ms = event.at_ms
        events.append(event)
    if header is None:
        raise BadLine(max(1, number), 'no header; line 1 is {"this_node":ID,"config":{},"scores":{}}')
    return Run(header, config, events)


def _read_header(number: int, line: bytes) -> tuple[RunHeader, EngineConfig]:
    try:
        header = _decode(line, _header, RunHeader)
    except (ValueError, RecursionError) as error:
        raise BadLine(number, f"not a header: {_error_text(error)}") from error
    try:
        return header, with_overrides(header.config)
    except LocalError as error:
        raise BadLine(number, str(error)) from error


def _read_event(number: int, line: bytes) -> Event:
    try:
        envelope = _decode(line, _envelope, _Envelope)
    except (ValueError, RecursionError) as error:
        raise BadLine(number, f"not an event: {_error_text(error)}") from error
    if envelope.event not in EVENT_NAMES:
        raise BadLine(number, f"unknown event `{envelope.event[:40]}`; one of {', '.join(EVENT_NAMES)}")
    try:
        return decode_line(line)
    except LocalError as error:
        raise BadLine(number, f"{envelope.event}: {error}") from error


def _decode(line: bytes, decoder: msgspec.json.Decoder[Any], kind: type[Any]) -> Any:
    """Decodes a JSON line, falling back to a more lenient parser that accepts NaN and Infinity."""
    try:
        return decoder.decode(line)
    except msgspec.ValidationError:
        raise
    except msgspec.DecodeError:
        return msgspec.convert(json.loads(line), kind)


def _error_text(error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):
        return f"not JSON: {error.msg} at column {error.colno}"
    if isinstance(error, UnicodeDecodeError):
        return "not UTF-8"
    return str(error) or type(error).__name__


EVENT_NAMES: tuple[str, ...] = tuple(
    str(kind.__struct_config__.tag) for kind in Event.__args__ if kind.__struct_config__.tag is not None
)


def play(run: Run, *, admit: bool = False) -> Iterator[dict[str, Any]]:
    """Replays recorded events. Yields `{"at_ms", "actions"}` for each tick, and finally `{"snapshot"}`.

    With `admit`, rate limiting is simulated too, and each action includes its verdict.
    """
    state = EngineState(run.header.this_node, run.config)
    for chain, scores in run.header.scores.items():
        set_scores(state, chain, scores)
    executor = _SimulatedExecutor(state) if admit else None
    events = run.events
    index = 0
    while index < len(events):
        event = events[index]
        index += 1
        _fold(state, event)
        if isinstance(event, Shutdown):
            break
        if not isinstance(event, Tick):
            continue
        # The live loop folded the events that this tick polled before it reconciled.
        polled_end = min(len(events), index + event.polled)
        while index < polled_end and not isinstance(events[index], Tick | Shutdown):
            _fold(state, events[index])
            index += 1
        try:
            actions = run_pass(state)
        except Exception:  # like the live loop, which recorded a LocalFailure next
            logger.debug("reconcile failed", exc_info=True)
            actions = []
        now_ms = state.last_tick_ms
        if executor is None:
            output = [document(action) for action in actions]
        else:
            output = executor.admit(actions, now_ms)
        yield {"at_ms": event.at_ms, "actions": output}
    yield {"snapshot": snapshot_document(SnapshotBuilder(state).last, state.now_ms)}


def _fold(state: EngineState, event: Event) -> None:
    try:
        fold(state, event)
    except Exception:  # like the live loop, which recorded a LocalFailure next
        logger.debug("fold of %s failed", type(event).__name__, exc_info=True)
    state.controls.clear()


class _SimulatedExecutor:
    """Runs admission control in a replay, assuming that every dispatch succeeds immediately."""

    def __init__(self, state: EngineState) -> None:
        config = msgspec.structs.replace(state.config, action_queue_capacity=NO_LIMIT)
        self._outbox = Outbox(config, Admission(config, state.gate_of))
        self._deferred: dict[Any, tuple[int, str]] = {}

    def admit(self, actions: list[Action], now_ms: int) -> list[dict[str, object]]:
        """Returns a tick's actions with their verdicts as JSON fields. First processes the deferred actions that are due."""
        outbox = self._outbox
        while (due_ms := outbox.due_ms()) is not None and due_ms <= now_ms:
            self._admit_next(due_ms)
        outbox.admission.prune(now_ms)
        for action in actions:
            outbox.submit(action)
        verdicts: dict[Any, Verdict] = {}
        while outbox.waiting:
            key, verdict = self._admit_next(now_ms)
            verdicts[key] = verdict
        outbox.backpressure_changes.clear()
        return [
            _with_verdict(action, verdicts.get(key_of(action)) or self._remaining_deferral(action, now_ms))
            for action in actions
        ]

    def _remaining_deferral(self, action: Action, now_ms: int) -> Verdict:
        """Returns the verdict for a repeated action that is still deferred from an earlier tick."""
        due_ms, reason = self._deferred[key_of(action)]
        return Defer(max(0, due_ms - now_ms), reason, True)

    def _admit_next(self, now_ms: int) -> tuple[Any, Verdict]:
        decision = self._outbox.admit_next(now_ms)
        assert decision is not None
        key = key_of(decision.action)
        if isinstance(decision, Dispatch):
            self._deferred.pop(key, None)
            self._outbox.succeeded(decision.action)
            return key, ADMIT
        if isinstance(decision, Dropped):
            self._deferred.pop(key, None)
            return key, Defer(0, decision.reason)
        if isinstance(decision.verdict, Defer):
            self._deferred[key] = (now_ms + decision.verdict.retry_after_ms, decision.verdict.reason)
        return key, decision.verdict


def _with_verdict(action: Action, verdict: Verdict) -> dict[str, object]:
    """Returns the JSON fields of an action, merged with the fields of its admission verdict."""
    fields = msgspec.to_builtins(verdict)
    fields.pop("slot", None)
    output = {**document(action), **fields}
    for name in ("retry_after_ms", "until_ms", "reason"):
        output.setdefault(name, None)
    return output
