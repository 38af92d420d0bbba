"""One word to receivers of each sort: what arrives, and what is said where it doesn't."""

import asyncio
import json
import socket
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from agent.alerts.deliver.dispatch import dispatch, dispatch_to_all
from agent.alerts.deliver.messages import make_notification
from agent.alerts.deliver.queues import Message, PartialRetry
from agent.alerts.records.alert_record import Alert
from agent.alerts.route.notices import Notice
from agent.alerts.route.receivers import Receiver, Receivers
from agent.protocol.lists.problem import CUT_OFF, DEAD, MESH_LOST
from agent.spec.alert_rules import AlertRule
from tests.agent.alerts.virtual_time import virtual_time
from tests.fleet.alert_receiver import AlertReceiver

DOWN = Alert(
    id="k3f9a2", name="host down", row="n1", subject="web-1", node="web-1", text="web-1 is dead", began_ms=1
)


def reported(tmp_path: Path, *to: str, run: tuple[str, ...] = (), word: str = "firing") -> dict[str, str]:
    """Who was not told, and why."""
    spec = AlertRule(name="host down", when="fleet", to=list(to), run=list(run))
    return asyncio.run(
        dispatch_to_all(Receivers(tmp_path), spec, make_notification(DOWN, word, "alpha", 5_000))
    )


@pytest.mark.real_time
def test_json_receiver_gets_the_same_request_as_from_apprise(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delitem(sys.modules, "apprise", raising=False)  # Another test may have imported Apprise.
    with AlertReceiver() as receiver:
        assert reported(tmp_path, receiver.url, f"{receiver.url}?method=POST") == {}
        ours, theirs = ({k: v for k, v in printed.items() if k != "at"} for printed in receiver.received)
        assert ours == theirs
        assert ours["title"] == "host down: web-1" and "web-1 is dead" in ours["message"]
    assert "apprise" not in sys.modules


def test_contact_with_a_failing_url_notifies_the_others_and_names_it(tmp_path: Path) -> None:
    with AlertReceiver() as receiver, socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        (tmp_path / "contacts").mkdir()
        closed = f"json://127.0.0.1:{nobody.getsockname()[1]}/secret"
        (tmp_path / "contacts" / "oncall").write_text(f"{closed}\n{receiver.url}\n")
        failed = reported(tmp_path, "oncall", word="over")
        assert failed.keys() == {"oncall 1"} and "refused" in failed["oncall 1"].lower()
        assert "secret" not in str(failed)
        assert [printed["word"] for printed in receiver.received] == ["over"]


@pytest.mark.real_time
@pytest.mark.parametrize("url", ["json://127.0.0.1:99999/secret", "json://[::1/secret"])
def test_invalid_url_does_not_stop_other_notifications(tmp_path: Path, url: str) -> None:
    with AlertReceiver() as receiver:
        (tmp_path / "contacts").mkdir()
        (tmp_path / "contacts" / "oncall").write_text(f"{receiver.url}\n{url}\n")
        assert "json://HOST:PORT/PATH" in reported(tmp_path, "oncall")["oncall 2"]
        assert len(receiver.received) == 1


def test_invalid_line_of_a_contact_file_is_named_with_its_escape(tmp_path: Path) -> None:
    (tmp_path / "contacts").mkdir()
    (tmp_path / "contacts" / "oncall").write_text("# ours\nmailtos://me:pa/ss@127.0.0.1\n")
    (line,) = Receivers(tmp_path).bad_lines()
    assert "oncall, line 2: " in line and "%2F for /" in line and "pa/ss" not in line


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_contact_file_saved_by_windows_is_read(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "contacts").mkdir()
    text = "# Büro\r\njson://127.0.0.1:9/a\r\n"
    (tmp_path / "contacts" / "oncall").write_bytes(text.encode(encoding))
    assert Receivers(tmp_path).urls("oncall") == ["json://127.0.0.1:9/a"]


@pytest.mark.real_time
def test_program_gets_the_alert_as_json_and_its_last_line_is_reported(tmp_path: Path) -> None:
    heard = tmp_path / "heard"
    assert reported(tmp_path, run=("/bin/sh", "-c", f"cat > {heard}")) == {}
    line = heard.read_text()
    assert line.count("\n") == 1
    found = json.loads(line)
    assert found.pop("since_ms") > 0
    assert found == {
        "id": "k3f9a2",
        "name": "host down",
        "mesh": "alpha",
        "node": "web-1",
        "subject": "web-1",
        "title": "host down: web-1",
        "text": "web-1 is dead",
        "state": "firing",
        "daemons": None,
    }
    failed = reported(tmp_path, run=("sh", "-c", "echo no modem >&2; exit 3"))
    assert failed == {"run": "sh exited with 3: no modem"}
    assert "not in PATH" in reported(tmp_path, run=("no-such-program",))["run"]


def test_missing_contact_is_named(tmp_path: Path) -> None:
    with AlertReceiver() as receiver:
        failed = reported(tmp_path, "oncall", receiver.url)
        assert failed == {"oncall": "contact oncall: not known; add it with `qd contacts add oncall URL`"}
        assert len(receiver.received) == 1


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("options", "is_back"), [("", True), ("?method=POST", True), ("?method=POST", False)]
)
def test_missing_node_is_greeted_between_connecting_and_sending(
    tmp_path: Path, options: str, is_back: bool
) -> None:
    answers = iter((False, is_back))

    async def find(nodes: object, within_s: float) -> bool:
        return next(answers)

    peers: Any = SimpleNamespace(find=find)
    with AlertReceiver() as receiver:
        notice = Notice(DOWN, "firing", Receiver("phone", receiver.url + options))
        message = Message("phone", (notice,), is_retry=True, missed_nodes=frozenset({"n1"}))
        word = make_notification(DOWN, "firing", "alpha", 5_000)
        assert asyncio.run(dispatch(Receivers(tmp_path), message, word, peers, None)) is not is_back
        assert len(receiver.received) == (not is_back)


@pytest.mark.parametrize("is_back", [True, False])
def test_missing_mesh_is_probed_between_connecting_and_sending(tmp_path: Path, is_back: bool) -> None:
    async def find(names: object, timeout_s: float) -> bool:
        assert names == {"shop"}
        return is_back

    meshes: Any = SimpleNamespace(find=find)
    alert = replace(DOWN, row="shop", cause=MESH_LOST, doubtful=True)
    with AlertReceiver() as receiver:
        message = Message("phone", (Notice(alert, "firing", Receiver("phone", receiver.url)),), is_retry=True)
        notification = make_notification(alert, "firing", "alpha", 5_000)
        assert asyncio.run(dispatch(Receivers(tmp_path), message, notification, None, meshes)) is not is_back
        assert len(receiver.received) == (not is_back)


@pytest.mark.parametrize(
    ("scheme", "cause", "is_retry", "connect_s", "timeouts_s"),
    [
        ("json", DEAD, False, 0, [0.2]),
        ("json", DEAD, False, 1, [0.2, 2]),
        ("ntfy", DEAD, False, 1, [0.2]),
        ("ntfy", CUT_OFF, False, 0, [0.2, 2]),
        ("ntfy", DEAD, True, 0, [0.2, 5]),
        ("ntfy", MESH_LOST, False, 0, [0]),
        ("ntfy", MESH_LOST, False, 1, [5]),
        ("json", "", True, 1, []),
    ],
)
@virtual_time
async def test_probe_is_long_only_if_the_uplink_may_have_been_down(
    tmp_path, monkeypatch, scheme, cause, is_retry, connect_s, timeouts_s
):
    async def notify(receiver, notification, connected):
        await asyncio.sleep(connect_s)
        if connected:
            await connected()

    monkeypatch.setattr("agent.alerts.deliver.notifiers.notify", notify)
    notice = Notice(
        replace(DOWN, cause=cause, doubtful=True), "firing", Receiver("a", f"{scheme}://127.0.0.1/a")
    )
    missed = {"n1"} if cause in (DEAD, CUT_OFF) else set()
    prober = SimpleNamespace(find=AsyncMock(return_value=False))
    message = Message("a", (notice,), (), is_retry, missed)
    assert await dispatch(Receivers(tmp_path), message, None, prober, prober)
    assert [call.args[1] for call in prober.find.call_args_list] == timeouts_s
    for responding in range(len(timeouts_s)):
        prober.find.side_effect = [probe == responding for probe in range(len(timeouts_s))]
        assert not await dispatch(Receivers(tmp_path), message, None, prober, prober)


@pytest.mark.parametrize(
    ("queue", "fields"), [("a", {"doubtful": False}), ("a", {"over_ms": 5}), (PartialRetry((), 0, 0), {})]
)
def test_mesh_is_not_probed_for_a_confirmed_resolved_or_partly_delivered_alert(queue, fields):
    alert = replace(DOWN, **{"cause": MESH_LOST, "doubtful": True, **fields})
    assert Message(queue, (Notice(alert, "firing", Receiver("a")),)).missed_meshes == set()


@pytest.mark.parametrize(("program", "seconds"), [(("page",), 2), ((), 1)])
@virtual_time
async def test_only_programs_are_limited_to_sixteen_at_once(tmp_path, monkeypatch, program, seconds):
    monkeypatch.setattr("agent.alerts.deliver.notifiers.notify", lambda *_: asyncio.sleep(1))
    contacts = Receivers(tmp_path)
    message = Message("a", (Notice(DOWN, "firing", Receiver("a", program=program)),))
    began_s = time.monotonic()
    await asyncio.gather(*(dispatch(contacts, message, None, None, None) for _ in range(17)))
    assert round(time.monotonic() - began_s) == seconds


@virtual_time
async def test_host_that_responds_withdraws_a_digest_although_its_mesh_stays_lost(tmp_path, cluster):
    notice = Notice(replace(DOWN, cause=MESH_LOST, doubtful=True), "firing", Receiver("a"))
    peers = SimpleNamespace(find=AsyncMock(side_effect=[False, True]))
    meshes = SimpleNamespace(find=AsyncMock(return_value=False))
    message = Message("a", (notice,), is_retry=True, missed_nodes={"n1"})
    assert not await dispatch(Receivers(tmp_path), message, None, peers, meshes)
    assert cluster.arrived == []


def test_bug_while_sending_is_a_failure_of_one_receiver(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "agent.alerts.deliver.notifiers.notify", AsyncMock(side_effect=[KeyError("secret"), None])
    )
    assert reported(tmp_path, "a", "b") == {"a": "KeyError"}
