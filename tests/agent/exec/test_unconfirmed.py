"""Tests that a host undoes by itself what nobody confirms, also when its agent was restarted."""

import asyncio
import fcntl
import hashlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.exec.change_store import Baseline
from agent.exec.unconfirmed import UnconfirmedChanges
from agent.exec.undo_command import undo_overdue
from agent.protocol.ops.exec_args import AccessAddress, Confirm, CopyArgs, RunArgs, Witness
from discovery.errors import Refused
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time


class Sshd:
    """Stands in for a `ServiceWatch`. Its only service is dead while the file `dead` exists."""

    def __init__(self, dead: Path) -> None:
        self.dead = dead
        self.can_start = True

    async def baseline(self) -> Baseline:
        return Baseline(0, ["unit:ssh.service"], [], [])

    async def still_down(self, before: Baseline) -> str:
        return "ssh.service failed" if self.dead.exists() else ""

    find_failure = still_down

    async def revive(self, before: Baseline) -> list[str]:
        if not (self.dead.exists() and self.can_start):
            return []
        self.dead.unlink()
        return ["ssh.service"]


class Host:
    """The unconfirmed changes of one host, over several agents."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.sshd: Any = Sshd(folder / "dead")
        self.events: list[tuple[str, str]] = []
        self.failures: list[tuple[str, str]] = []
        self.ended: list[str] = []
        self.closed: list[list[AccessAddress] | None] = []
        """The next answers of a witness."""
        self.status: int | None = 0
        """The exit status of each `--then` command."""

    def agent(self) -> UnconfirmedChanges:
        def emit(kind: str, reason: str = "", **fields: Any) -> None:
            self.events.append((kind, reason))

        async def end_command(op_id: str) -> None:
            self.ended.append(op_id)

        async def exit_status(op_id: str) -> int | None:
            return self.status

        async def closed_addresses(witness: Witness) -> list[AccessAddress] | None:
            return self.closed.pop(0)

        journal = SimpleNamespace(append=lambda *_, **__: 0)
        context: Any = SimpleNamespace(name="web-1", events=SimpleNamespace(emit=emit), journal=journal)
        context.settings = SimpleNamespace(restriction="")
        changes = UnconfirmedChanges(
            context,
            self.folder / "unconfirmed",
            variables={"QD_NODE": "web-1"},
            commands=SimpleNamespace(end=end_command, exit_status=exit_status),
            services=self.sshd,
            closed_addresses=closed_addresses,
            report=lambda what, reason: self.failures.append((what, reason)),
        )
        changes.begin()
        return changes

    def kinds(self) -> list[str]:
        return [kind for kind, _ in self.events]

    @property
    def is_clean(self) -> bool:
        return not list((self.folder / "unconfirmed").glob("*"))


def judged(args: RunArgs | CopyArgs, op_id: str = "01A") -> Any:
    op = SimpleNamespace(op_id=op_id, verb="run" if isinstance(args, RunArgs) else "copy", args=args)
    op.args_as = lambda kind: args
    return SimpleNamespace(op=op, operator=SimpleNamespace(comment="ops1", fingerprint="SHA256:x"))


def command(undo: list[str]) -> RunArgs:
    return RunArgs(["true"], undo=undo)


async def begin_copy(agent: UnconfirmedChanges, *files: Path, op_id: str = "01A", **more: Any) -> None:
    """Replaces the files with the text `new`, as a copy does before its `--then` command."""
    args = CopyArgs(path=str(files[0]), hash="", size=3, **more)
    fingerprints = dict.fromkeys(files, hashlib.sha256(b"new").hexdigest())
    await agent.begin_copy(judged(args, op_id), files[0], fingerprints, None, 60)
    for file in files:
        file.write_text("new")


@pytest.mark.parametrize("restarted", [False, True])
def test_unconfirmed_command_is_undone(tmp_path: Path, restarted: bool) -> None:
    host, made = Host(tmp_path), tmp_path / "made"

    async def run() -> None:
        agent = host.agent()
        args = command(["sh", "-c", f"echo $QD_NODE >{made}"])
        await agent.add_command(judged(args), args, Confirm("k3f9", 60_000 if restarted else 100))
        if restarted:
            await agent.close()
            stored = next((tmp_path / "unconfirmed").glob("*/change.json"))
            text = stored.read_text()
            stored.write_text(text.replace('"length_ms":60000', '"length_ms":0'))
            assert stored.read_text() != text
            agent = host.agent()
        await async_wait_until(lambda: "unconfirmed.undone" in host.kinds() and host.is_clean, step_s=0.01)
        await agent.close()

    asyncio.run(run())
    assert made.read_text() == "web-1\n" and host.ended == ["01A"] and not host.failures


def test_confirmed_command_stays(tmp_path: Path) -> None:
    host = Host(tmp_path)

    async def run() -> None:
        agent = host.agent()
        args = command(["false"])
        await agent.add_command(judged(args), args, Confirm("k3f9", 60_000))
        (row,) = agent.rows()
        assert (row["id"], row["op"], row["by"]) == ("k3f9", "run", "ops1") and 0 < row["left_ms"] <= 60_000
        with pytest.raises(Refused, match="no such change"):
            agent.confirm(["other"], "ops1")
        assert agent.confirm(["k3f9"], "ops1") == ["true"]
        assert agent.rows() == []
        await agent.close()
        assert host.is_clean

    asyncio.run(run())
    assert host.kinds() == ["unconfirmed.kept"]


def test_failed_undo_is_reported_with_its_last_line(tmp_path: Path) -> None:
    host = Host(tmp_path)

    async def run() -> None:
        agent = host.agent()
        for op_id, undo in (("01A", ["sh", "-c", "echo no such link >&2; exit 3"]), ("01B", ["/no/such"])):
            args = command(undo)
            await agent.add_command(judged(args, op_id), args, Confirm("k3f9", 50))
        await async_wait_until(lambda: len(host.failures) == 2 and host.is_clean, step_s=0.01)
        await agent.close()

    asyncio.run(run())
    reasons = " ".join(reason for _, reason in host.failures)
    assert "exit 3: no such link" in reasons and "can't start: /no/such" in reasons


def test_copied_file_is_put_back_and_refuses_another_copy_until_then(tmp_path: Path) -> None:
    host, file = Host(tmp_path), tmp_path / "file"
    file.write_text("old")

    async def run() -> None:
        agent = host.agent()
        await begin_copy(agent, file, confirm=Confirm("k3f9", 3000))
        with pytest.raises(Refused, match="in progress"):
            agent.require_no_pending_change([file])
        assert await agent.finish_copy("01A") is None
        with pytest.raises(Refused, match="qd confirm k3f9") as refused:
            agent.require_no_pending_change([file])
        assert refused.value.code == "unconfirmed"
        agent.require_no_pending_change([tmp_path / "other"])
        await async_wait_until(lambda: host.is_clean, step_s=0.01)
        agent.require_no_pending_change([file])
        await agent.close()

    asyncio.run(run())
    assert file.read_text() == "old" and host.kinds() == ["unconfirmed.undone"]


def test_later_changes_are_undone_first_and_files_of_one_copy_are_reloaded_once(tmp_path: Path) -> None:
    host, log = Host(tmp_path), tmp_path / "log"
    files = [tmp_path / "cert", tmp_path / "key"]
    then = ["sh", "-c", f"cat {files[0]} {files[1]} >>{log}"]

    async def run() -> None:
        agent = host.agent()
        for file in files:
            file.write_text(f"old {file.name}\n")
        await begin_copy(agent, *files, op_id="01Z", then=then, confirm=Confirm("copy", 60_000))
        await agent.finish_copy("01Z")
        for op_id in ("01B", "01A"):
            later = command(["sh", "-c", f"echo {op_id} >>{log}"])
            await agent.add_command(judged(later, op_id), later, Confirm(op_id.lower() + "x", 600_000))
        assert all(row["left_ms"] <= 60_000 for row in agent.rows())
        await agent.close()
        first = tmp_path / "unconfirmed/01Z/change.json"
        first.write_text(first.read_text().replace('"length_ms":60000', '"length_ms":0'))
        agent = host.agent()
        await async_wait_until(lambda: host.is_clean, step_s=0.01)
        await agent.close()

    asyncio.run(run())
    assert log.read_text().splitlines() == ["01A", "01B", "old cert", "old key"] and not host.failures
    assert "an earlier change was not confirmed" in host.events[0][1]


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize("status", [0, 3, None])
def test_copy_stays_only_if_its_command_succeeds(tmp_path: Path, restarted: bool, status: int | None) -> None:
    host, file, log = Host(tmp_path), tmp_path / "file", tmp_path / "log"
    host.status = status
    file.write_text("old")
    log.touch()

    async def run() -> None:
        agent = host.agent()
        await begin_copy(agent, file, then=["sh", "-c", f"cat {file} >>{log}"])
        assert agent.rows() == []
        if restarted:
            await agent.close()
            agent = host.agent()
        else:
            assert (await agent.finish_copy("01A") is None) == (status == 0)
        await async_wait_until(lambda: host.is_clean, step_s=0.01)
        await agent.close()

    asyncio.run(run())
    assert (file.read_text(), log.read_text()) == (("new", "") if status == 0 else ("old", "old"))
    assert not host.failures


@pytest.mark.parametrize("can_start", [True, False])
@pytest.mark.parametrize("dies", ["at once", "without an agent", "before the deadline"])
def test_rollback_revives_a_service_that_cannot_reload(tmp_path: Path, dies: str, can_start: bool) -> None:
    host, file, log = Host(tmp_path), tmp_path / "file", tmp_path / "log"
    host.sshd.can_start = can_start
    file.write_text("old")
    then = ["sh", "-c", f"! test -e {host.sshd.dead} && cat {file} >>{log}"]
    confirm = Confirm("k3f9", 60_000) if dies == "before the deadline" else None

    async def run() -> None:
        agent = host.agent()
        await begin_copy(agent, file, then=then, confirm=confirm)
        if confirm:
            await agent.finish_copy("01A")
        host.sshd.dead.touch()
        if dies == "at once":
            rollback = await agent.finish_copy("01A")
            assert rollback and rollback.reason.startswith("ssh.service failed after `sh -c")
        else:
            await agent.close()
            record = tmp_path / "unconfirmed/01A/change.json"
            record.write_text(record.read_text().replace('"length_ms":60000', '"length_ms":0'))
            agent = host.agent()
        await async_wait_until(lambda: host.is_clean, step_s=0.01)
        await agent.close()

    asyncio.run(run())
    assert file.read_text() == "old"
    if can_start:
        assert log.read_text() == "old" and not host.failures
        assert host.events[0][1].endswith("restored; started ssh.service again")
    else:
        assert host.failures[0][1].endswith("still down: ssh.service failed")


@pytest.mark.parametrize(("status", "is_reported"), [(1, False), (None, True)])
def test_command_that_never_worked_is_no_failed_rollback(
    tmp_path: Path, status: int | None, is_reported: bool
) -> None:
    host, file = Host(tmp_path), tmp_path / "file"
    host.status = status

    async def run() -> None:
        agent = host.agent()
        await begin_copy(agent, file, then=["false"])
        rollback = await agent.finish_copy("01A")
        assert rollback and rollback.is_restored and "then the command of --then failed" in rollback.reason
        await agent.close()

    asyncio.run(run())
    assert bool(host.failures) == is_reported


def test_undo_that_hangs_does_not_hold_up_an_earlier_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.exec.unconfirmed.UNDO_WAIT_S", 0.05)
    host, opened = Host(tmp_path), tmp_path / "opened"

    async def run() -> None:
        agent = host.agent()
        first, later = (
            command(["touch", str(opened)]),
            command(["sh", "-c", f"until test -e {opened}; do sleep 0.05; done"]),
        )
        await agent.add_command(judged(first, "01A"), first, Confirm("k3f9", 100))
        await agent.add_command(judged(later, "01B"), later, Confirm("k3f8", 100))
        await async_wait_until(lambda: host.is_clean, step_s=0.01)
        await agent.close()

    asyncio.run(run())
    assert host.kinds() == ["unconfirmed.undone"] * 2


SSHD = AccessAddress("sshd", "10.0.0.1", 22)


@pytest.mark.parametrize(("last", "is_reported"), [([SSHD], True), ([], False), (None, False)])
def test_undo_that_leaves_the_host_locked_is_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, last: list[AccessAddress] | None, is_reported: bool
) -> None:
    monkeypatch.setattr("agent.exec.unconfirmed.REOPEN_PAUSE_S", 0)
    host = Host(tmp_path)
    host.closed = [None, [SSHD], [SSHD], [SSHD], last]

    async def run() -> None:
        agent, args = host.agent(), command(["true"])
        await agent.add_command(judged(args), args, Confirm("k3f9", 1), Witness("02", "web-2", (SSHD,)))
        await async_wait_until(lambda: not host.closed, step_s=0.01)
        await agent.close()

    asyncio.run(run())
    said = ["web-2 still can't connect to its sshd at 10.0.0.1:22" in why for _, why in host.failures]
    assert said == [True] * is_reported


def test_agent_that_cannot_start_undoes_what_is_overdue_and_the_next_one_records_it(tmp_path: Path) -> None:
    host, file, log = Host(tmp_path), tmp_path / "config.toml", tmp_path / "log"
    folder, record = tmp_path / "unconfirmed", tmp_path / "unconfirmed/01A/change.json"
    file.write_text("old")
    then = ["sh", "-c", f"cat {file} >>{log}"]

    async def run() -> None:
        agent = host.agent()
        await begin_copy(agent, file, then=then, confirm=Confirm("k3f9", 60_000))
        await agent.finish_copy("01A")
        await agent.close()
        with (tmp_path / "lock").open("w") as lock:
            await undo_overdue(folder)  # too early
            record.write_text(record.read_text().replace('"length_ms":60000', '"length_ms":0'))
            fcntl.flock(lock, fcntl.LOCK_EX)
            await undo_overdue(folder)  # its agent runs
        assert file.read_text() == "new"
        await undo_overdue(folder)
        assert log.read_text() == "old"
        agent = host.agent()
        await async_wait_until(lambda: host.is_clean, step_s=0.01)
        await agent.close()

    asyncio.run(run())
    assert log.read_text() == "old" and host.kinds() == ["unconfirmed.undone"]


def test_change_beyond_the_limit_is_refused_and_not_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.exec.unconfirmed.CHANGES_MAX", 1)

    async def run() -> None:
        agent = Host(tmp_path).agent()
        args = command(["true"])
        await agent.add_command(judged(args), args, Confirm("k3f9", 60_000))
        with pytest.raises(Refused, match="1 changes are already awaiting confirmation"):
            await agent.add_command(judged(args, "01B"), args, Confirm("m2x7", 60_000))
        await agent.close()

    asyncio.run(run())
    assert [folder.name for folder in (tmp_path / "unconfirmed").iterdir()] == ["01A"]
