"""A recorded run, replayed through the pure engine, gives the same moves, actions and snapshot."""

import errno
import random
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.programs.loop import LoopClock, MeshLoop
from agent.programs.reconciler.actions import Action
from agent.programs.reconciler.actions import document as shown
from agent.programs.reconciler.inputs import (
    Admin,
    AdminOp,
    Event,
    Health,
    LocalFailure,
    RttSample,
    SelfHealth,
    Started,
    Synced,
    UpdateFailed,
    UpdateStarted,
)
from agent.programs.reconciler.node_lifecycle import Transition
from agent.programs.reconciler.replay import play, read
from agent.programs.reconciler.snapshot_json import document
from agent.programs.reconciler.tuning import EngineConfig
from agent.programs.recorder import Recorder
from discovery.errors import LocalError

ME = 2**63 + 5
CONFIG = EngineConfig(degraded_rtt_ms=100.0, avoid_ttl_ms=5_000)


def replay(path: Path) -> tuple[list[Any], dict[str, Any]]:
    """The actions of a recorded run, shown as they are to people, and its last snapshot."""
    with path.open("rb") as lines:
        *ticks, last = play(read(lines))
    return [action for tick in ticks for action in tick["actions"]], last["snapshot"]


def test_recorded_run_replays_to_the_same_transitions_actions_and_snapshot(tmp_path: Path) -> None:
    path = tmp_path / "run.jsonl"
    now = 50.0
    rng = random.Random(7)
    moves: list[Transition] = []
    actions: list[Action] = []

    def take(action: Action) -> bool:
        actions.append(action)
        if rng.random() < 0.2:
            raise OSError("dispatch")
        return rng.random() < 0.7

    def rtts() -> list[tuple[int, float]]:
        if rng.random() < 0.1:
            raise RuntimeError("probe")
        return [(peer, rng.choice([20.0, 99.5, 100.5, 400.25])) for peer in rng.sample(range(20), 5)]

    loop = MeshLoop(
        ME,
        CONFIG,
        on_transition=moves.append,
        on_action=take,
        recorder=Recorder(path, ME, CONFIG),
        clock=LoopClock(lambda: now),
    )
    loop.install_rtt_probe("rtt", rtts)
    loop.install_health_probe("health", lambda: [(p, rng.choice(list(Health)), "") for p in range(3)])
    choices: list[Event] = [
        Started(),
        Synced(),
        SelfHealth(990, 10),
        SelfHealth(10, 10),
        SelfHealth(None, 990),
        RttSample("other", 300.0),
        Admin(AdminOp("drain", ME, 2000, "ops1", "01D")),
        Admin(AdminOp("resume", ME)),
        UpdateStarted(1000),
        UpdateFailed("why"),
        LocalFailure("x", "y", "z"),
    ]
    for _ in range(400):
        for event in rng.choices(choices, k=rng.randrange(4)):
            loop.publish_nowait(event)
        now += rng.choice([0.5, 0.5, 0.5, 1.2, 31.0])
        loop.tick()
    live = document(loop.snapshot, loop.state.now_ms)
    loop._close()

    assert len(moves) > 20 and len(actions) > 20
    again_actions, again = replay(path)
    assert again_actions == [shown(action) for action in actions]
    assert again["stats"]["transitions"] == len(moves)
    assert msgspec.json.encode(again) == msgspec.json.encode(live)


def test_record_first_line_has_the_node_and_changed_config_fields(tmp_path: Path) -> None:
    path = tmp_path / "run.jsonl"
    Recorder(path, 100, CONFIG).close()
    assert msgspec.json.decode(path.read_bytes()) == {
        "this_node": 100,
        "config": {"degraded_rtt_ms": 100.0, "avoid_ttl_ms": 5000},
        "scores": {},
    }


def test_record_of_an_earlier_process_is_renamed_and_kept(tmp_path: Path) -> None:
    path = tmp_path / "run.jsonl"
    for node in (1, 2, 3):
        Recorder(path, node, CONFIG).close()
    nodes = [
        msgspec.json.decode((tmp_path / name).read_bytes())["this_node"]
        for name in ("run.jsonl.1", "run.jsonl.2", "run.jsonl")
    ]
    assert nodes == [1, 2, 3]


def test_record_that_cannot_be_opened_is_refused_in_one_line(tmp_path: Path) -> None:
    with pytest.raises(LocalError, match=r"record .*/no/run\.jsonl: No such file or directory; specify a"):
        Recorder(tmp_path / "no" / "run.jsonl", 1, CONFIG)


def test_record_on_a_failing_disk_ends_and_the_loop_goes_on(tmp_path: Path) -> None:
    class Full:
        def write(self, _: bytes) -> int:
            raise OSError(errno.ENOSPC, "No space left on device")

        def flush(self) -> None: ...

        def close(self) -> None: ...

    recorder = Recorder(tmp_path / "run.jsonl", ME, CONFIG)
    recorder._file.close()
    recorder._file = Full()  # type: ignore[assignment]
    now = 0.0
    loop = MeshLoop(
        ME, CONFIG, on_transition=print, on_action=print, recorder=recorder, clock=LoopClock(lambda: now)
    )
    for _ in range(4):
        now += 0.5
        loop.tick()
    assert loop.stats()["ticks"] == 4
    assert recorder.lost >= 4
    reasons = [failure.reason for failure in loop.snapshot.recent_failures]
    assert len(reasons) == 1 and "No space left" in reasons[0]
