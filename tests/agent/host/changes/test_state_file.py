"""The stored state of a host is read back whole, and a small change writes little."""

import random
from pathlib import Path

import msgspec

from agent.host.changes.host_watch import LastState, StateFile


def large() -> LastState:
    return LastState(folders={f"/etc/{k}": bytes(500) for k in range(100)}, seen_ms=1)


def files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_look_that_finds_nothing_writes_nothing(tmp_path: Path) -> None:
    file = StateFile(tmp_path / "state")
    file.save(large())
    before = files(tmp_path)
    file.save(msgspec.structs.replace(large(), seen_ms=2))
    assert files(tmp_path) == before


def test_change_of_one_folder_writes_only_that_folder(tmp_path: Path) -> None:
    file, state = StateFile(tmp_path / "state"), large()
    file.save(state)
    before = files(tmp_path)
    state.folders["/etc/7"], state.seen_ms = b"new", 2
    file.save(state)
    assert files(tmp_path)["state"] == before["state"] and len(files(tmp_path)["state.recent"]) < 200


def test_every_state_is_read_back(tmp_path: Path, rng: random.Random) -> None:
    file, state = StateFile(tmp_path / "state"), large()
    for step in range(60):
        state.folders.pop(f"/etc/{rng.randrange(120)}", None)
        state.folders[f"/etc/{rng.randrange(120)}"] = rng.randbytes(500)
        state.packages, state.seen_ms = {"apk": {"musl": (str(step // 45), 0)}}, step + 1
        file.save(state)
        assert file.load() == state


def test_delta_of_another_snapshot_is_ignored(tmp_path: Path) -> None:
    file = StateFile(tmp_path / "state")
    file.save(large())
    file.save(msgspec.structs.replace(large(), kernel="6.1", seen_ms=2))
    later = msgspec.structs.replace(large(), kernel="6.2", seen_ms=3)
    (tmp_path / "state").write_bytes(msgspec.msgpack.encode(later))
    assert file.load() == later
