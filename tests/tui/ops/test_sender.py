"""Tests of sending an op and waiting for its result, with clients that answer, stall, disconnect or update."""

import asyncio
import json
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from agent.protocol.lists.nodes import ListedNode
from agent.protocol.ops.message import decode_op, signed_ms
from agent.system.home import Home
from discovery import sshsig
from discovery.errors import Refused, Unreachable
from discovery.versions import LEVEL
from tests.needs import need
from tests.tui.fake_agent import CannedAgent, home_with_meshes
from tui.client.dial.connect import attach_entry
from tui.keys.signers import find_signer
from tui.ops.op_result import RESULT_KEYS
from tui.ops.scope import Scope
from tui.ops.sender import OpSender, target_of
from tui.ops.wait_for_state import _has_state, wait_for

TARGET = "c1" * 8


class FakeClient:
    """A fake client with one answer for each op: a dict, or an error to raise."""

    def __init__(self, *answers: Any, skew_ms: int = 0) -> None:
        self.answers = list(answers)
        self.messages: list[tuple[bytes, str]] = []
        self.skew_ms = skew_ms
        self.challenge_error: Exception | None = None

    async def challenge(self, target: str) -> dict[str, Any]:
        if self.challenge_error is not None:
            raise self.challenge_error
        wall_ms = int(time.time() * 1000) + self.skew_ms
        nonce = f"{len(self.messages):032x}"
        return {
            "nonce": nonce,
            "wall_ms": wall_ms,
            "mesh": "alpha",
            "name": "n",
            "route": "direct",
            "level": LEVEL,
        }

    async def op(
        self,
        target: str,
        message: bytes,
        signature: str,
        timeout_s: float = 1,
        *,
        content: bytes | None = None,
    ) -> dict[str, Any]:
        self.messages.append((message, signature))
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        if answer == "stall":
            await asyncio.sleep(3600)
        return dict(answer)


class PlainSigner:
    fingerprint = "SHA256:x"
    label = "x"

    async def sign(self, message: bytes, namespace: str) -> str:
        return f"{namespace}:{len(message)}"


def send(
    client: FakeClient, verb: str = "kill", timeout_s: float = 60.0, **args: Any
) -> tuple[dict[str, Any], list[str]]:
    stages: list[str] = []
    result = asyncio.run(OpSender(client, PlainSigner()).act(verb, TARGET, args, timeout_s, stages.append))
    assert set(result) >= set(RESULT_KEYS)
    return result, stages


def test_op_that_is_answered_is_that_answer_with_route_and_time() -> None:
    result, stages = send(FakeClient({"result": "done", "state": "leaving"}))
    assert result["result"] == "done" and result["route"] == "direct" and result["took_ms"] >= 0
    assert stages == ["asking", "signing", "sent", "done"]


def test_op_is_issued_by_the_targets_clock_and_short_lived() -> None:
    client = FakeClient({"result": "done"}, skew_ms=-7_200_000)
    result, _ = send(client)
    op = decode_op(client.messages[0][0]).message
    assert abs(op.issued_at_ms - (time.time() * 1000 - 7_200_000)) < 60_000
    assert abs(signed_ms(op.op_id) - time.time() * 1000) < 60_000, "the id has the operator's own time"
    assert 0 < op.expires_at_ms - op.issued_at_ms <= 120_000
    assert abs(result["skew_ms"] + 7_200_000) < 60_000


def test_op_on_an_updating_node_is_tried_again_signed_anew() -> None:
    client = FakeClient({"result": "refused", "code": "in_update", "reason": "updating"}, {"result": "done"})
    result, stages = send(client)
    assert result["result"] == "done" and len(client.messages) == 2
    first, second = (json.loads(message) for message, _ in client.messages)
    assert first["op_id"] != second["op_id"] and first["nonce"] != second["nonce"]
    assert any("update" in stage for stage in stages)


def test_op_is_not_sent_to_a_node_that_says_it_is_updating() -> None:
    class Updating(FakeClient):
        asked = 0

        async def challenge(self, target: str) -> dict[str, Any]:
            self.asked += 1
            return {**await super().challenge(target), "updating": self.asked < 3}

    client = Updating({"result": "done"})
    assert send(client, "resume")[0]["result"] == "done" and (client.asked, len(client.messages)) == (3, 1)


def test_op_on_a_node_that_stays_in_update_ends_refused_at_the_timeout() -> None:
    client = FakeClient(*[{"result": "refused", "code": "in_update", "reason": "updating"}] * 50)
    result, _ = send(client, timeout_s=0.6)
    assert result["result"] == "refused" and result["code"] == "in_update" and len(client.messages) >= 2


def test_lost_answer_is_unknown_and_unsent_op_is_unreachable() -> None:
    result, _ = send(FakeClient(Unreachable("gone", maybe_arrived=True)))
    assert result["result"] == "unknown" and result["op_id"]
    unsent = Unreachable("gone", maybe_arrived=False)
    result, _ = send(FakeClient(unsent, unsent))
    assert result["result"] == "unreachable"
    client = FakeClient()
    client.challenge_error = Unreachable("no route", maybe_arrived=True)
    result, _ = send(client)
    assert result["result"] == "unreachable" and result["op_id"] is None, (
        "nothing was sent, so nothing arrived"
    )


def test_stalled_answer_is_unknown_when_the_time_is_up() -> None:
    result, _ = send(FakeClient("stall"), timeout_s=0.3)
    assert result["result"] == "unknown"


def test_refusals_keep_their_code_and_a_tombstone_is_unreachable() -> None:
    result, _ = send(FakeClient(Refused("role", "observers only look")))
    assert (result["result"], result["code"], result["reason"]) == ("refused", "role", "observers only look")
    client = FakeClient()
    client.challenge_error = Refused("gone", "left 12 s ago")
    result, _ = send(client)
    assert result["result"] == "unreachable" and result["reason"] == "left 12 s ago"


def test_drain_carries_its_deadline_in_the_signed_bytes() -> None:
    client = FakeClient({"result": "done"})
    send(client, "drain", deadline_ms=5_000)
    assert decode_op(client.messages[0][0]).deadline_ms == 5_000


def test_late_touch_of_the_security_key_extends_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The time that a person needs to touch a security key is added to the op's timeout, and is shown."""
    monkeypatch.setattr("tui.keys.signers.TOUCH_NOTICE_AFTER_S", 0.02)
    stages: list[str] = []

    class Token:
        fingerprint = label = "a token"

        async def sign(self, message: bytes, namespace: str) -> str:
            await asyncio.sleep(0.3)
            return "signed"

    sender = OpSender(FakeClient({"result": "done"}), Token())
    result = asyncio.run(sender.act("drain", "0" * 16, None, 0.15, stages.append))
    assert result["result"] == "done"
    assert stages == ["asking", "signing", "waiting for a touch of the key", "sent", "done"]


# --- signing keys


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    return home_with_meshes(tmp_path / "home")


@pytest.mark.parametrize("kind", ["ed25519", "ecdsa", "rsa"])
@pytest.mark.slow_variants
def test_key_file_of_any_type_signs_what_ssh_keygen_verifies(home: Home, tmp_path: Path, kind: str) -> None:
    key = tmp_path / "key"
    need("ssh-keygen")
    bits = ["-b", "2048"] if kind == "rsa" else []  # a longer one takes seconds to make
    subprocess.run(["ssh-keygen", "-q", "-t", kind, *bits, "-N", "", "-f", str(key)], check=True)
    signer = asyncio.run(find_signer(home, key))
    armored = asyncio.run(signer.sign(b"an op", "quarterdeck-op"))
    assert sshsig.verify(b"an op", armored, "quarterdeck-op").fingerprint == signer.fingerprint
    (tmp_path / "op.sig").write_text(armored)
    (tmp_path / "allowed").write_text(f"me {key.with_suffix('.pub').read_text()}")
    verifying = ["ssh-keygen", "-Y", "verify", "-f", tmp_path / "allowed", "-I", "me", "-n", "quarterdeck-op"]
    checked = subprocess.run([*verifying, "-s", tmp_path / "op.sig"], input=b"an op", capture_output=True)
    assert checked.returncode == 0, checked.stderr


@pytest.mark.real_time
def test_agent_key_signs_where_the_home_has_no_operator_key(
    home: Home, tmp_path: Path, monkeypatch: Any
) -> None:
    home.operator_key_file.unlink()
    key = tmp_path / "key"
    need("ssh-keygen")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key)], check=True)
    socket = tmp_path / "agent.sock"
    agent = subprocess.Popen(["ssh-agent", "-D", "-a", str(socket)], stdout=subprocess.DEVNULL)
    try:
        monkeypatch.setenv("SSH_AUTH_SOCK", str(socket))
        until = time.monotonic() + 60
        while subprocess.run(["ssh-add", "-q", str(key)], capture_output=True).returncode:
            assert time.monotonic() < until
            time.sleep(0.05)
        key.unlink()

        async def signed() -> tuple[str, str]:
            signer = await find_signer(home, None)
            return signer.fingerprint, await signer.sign(b"an op", "quarterdeck-op")

        fingerprint, armored = asyncio.run(signed())
        assert sshsig.verify(b"an op", armored, "quarterdeck-op").fingerprint == fingerprint
    finally:
        agent.terminate()
        agent.wait(60)


def test_no_key_at_all_is_told(home: Home) -> None:
    home.operator_key_file.unlink()
    with pytest.raises(Refused) as reported:
        asyncio.run(find_signer(home, None))
    assert reported.value.code == "no_key"


def test_wait_for_the_agent_that_answers_ends_without_an_agent_in_this_home(tmp_path: Path) -> None:
    hosts, laptop = home_with_meshes(tmp_path / "hosts"), Home.open(tmp_path / "laptop")

    async def main() -> bool:
        async with await attach_entry(hosts, hosts.running()[0], None) as client:
            (row,) = await client.nodes()
            return await wait_for(Scope(laptop), target_of(row, client), "drained", 0.0)

    with CannedAgent(hosts, "alpha.gateway.aaaaaa") as agent:
        agent.rows[0] |= {"state": "draining", "reason": "drained"}
        assert asyncio.run(main())


def test_wait_for_alive_ends_with_a_degraded_node_of_the_new_process_too() -> None:
    row = {"state": "degraded", "maintenance": "active", "incarnation": 2}
    assert _has_state(ListedNode.decode(row), "alive", 1) and not _has_state(
        ListedNode.decode(row), "alive", 2
    )
    assert not _has_state(ListedNode.decode({**row, "state": "draining"}), "alive", None) and _has_state(
        None, "gone", None
    )


def test_op_that_a_node_does_not_know_names_the_upgrade() -> None:
    result, _ = send(FakeClient({"result": "refused", "code": "unknown_op", "reason": "what?"}), "uncordon")
    assert result["reason"] == "n runs another version of Quarterdeck; finish the upgrade with `qd deploy`"


def test_ack_with_a_reason_is_signed_once() -> None:
    client = FakeClient({"result": "done"})
    result, _ = send(client, "ack", ids=["a" * 16], reason="known")
    assert result["result"] == "done"
    assert [decode_op(message).reason for message, _ in client.messages] == ["known"]
