"""What an op is answered, what is recorded and told of it, and that a refused one changes nothing."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.core.ops.message import Op, decode_op
from agent.mesh.access.processor import ApplyResult
from discovery.errors import LocalError, Refused
from discovery.lifecycle import State
from tests.agent.mesh.access.op_fixtures import (
    ADMIN,
    OBSERVER,
    OPERATOR,
    RESULT_KEYS,
    STRANGER,
    TARGET,
    Carrier,
    Desk,
    sign,
)
from tests.agent.mesh.access.op_fixtures import desk as desk


def test_op_that_passes_is_applied_answered_recorded_and_told(desk: Desk) -> None:
    async def act(op: Op) -> ApplyResult:
        desk.node.state = State.DRAINING
        return ApplyResult("accepted", "draining", "2 daemons left")

    desk.node.act = act
    message = desk.op("drain", deadline_ms=5000, fields={"reason": "new disk"})
    answer = asyncio.run(desk.submit(message))
    assert answer == {
        "op_id": decode_op(message).op_id,
        "target": TARGET,
        "op": "drain",
        "result": "accepted",
        "state": "draining",
        "reason": "2 daemons left",
        "code": None,
        "recorded": None,
    }
    assert desk.node.applied == [("drain", "ops1")]
    (record,) = desk.records("control.op")
    assert (record["message"], record["signature"]) == (message, sign(message))
    assert (record["op"], record["operator"], record["carrier"]) == ("drain", "ops1", "home")
    assert desk.records("control.result") == [answer]
    (event,) = desk.events
    assert event["kind"] == "control.received"
    assert (event["op_id"], event["by"], event["result"]) == (answer["op_id"], "ops1", "accepted")
    assert event["reason"] == "new disk; 2 daemons left"


@pytest.mark.parametrize(
    ("line", "message_of", "signature_of", "code"),
    [
        (OBSERVER, None, None, "role"),
        (OPERATOR, None, lambda m: sign(m, namespace="file"), "wrong_namespace"),
        (OPERATOR, None, lambda m: sign(m + b" "), "bad_signature"),
        (OPERATOR, None, lambda m: "", "bad_signature"),
        (OPERATOR, None, lambda m: "\udcff", "bad_signature"),
        (OPERATOR, None, lambda m: b"\xff", "bad_signature"),
        (OPERATOR, None, lambda m: "x" * 20_000, "too_large"),
        (OPERATOR, None, lambda m: None, "malformed"),
        (OPERATOR, lambda m: m.decode(), None, "malformed"),
        (OPERATOR, lambda m: m + b" " * 20_000, None, "too_large"),
        (STRANGER, None, None, "unknown_key"),
    ],
)
def test_op_refused_is_answered_recorded_and_changes_nothing(
    desk: Desk, line: str, message_of: Any, signature_of: Any, code: str
) -> None:
    message = desk.op()
    sent = message_of(message) if message_of else message
    signature = signature_of(message) if signature_of else sign(message, line)
    answer = asyncio.run(desk.control.submit(sent, signature, Carrier()))
    assert set(answer) == RESULT_KEYS
    assert (answer["result"], answer["code"], answer["target"], answer["state"]) == (
        "refused",
        code,
        TARGET,
        "alive",
    )
    assert answer["reason"]
    assert desk.node.applied == []
    (record,) = desk.records("control.refused")
    assert record["code"] == code
    assert [e["source"] for e in desk.events] == [code]
    assert desk.control.counters[f"refused.{code}"] == 1


def test_refusal_names_the_op_only_when_the_signature_held(desk: Desk) -> None:
    message = desk.op("drain")
    by_stranger = asyncio.run(desk.submit(message, STRANGER))
    assert (by_stranger["op_id"], by_stranger["op"]) == (decode_op(message).op_id, "drain")
    forged = asyncio.run(desk.control.submit(message, sign(b"other"), Carrier()))
    assert (forged["op_id"], forged["op"]) == (None, None)


def test_refusal_of_a_known_key_names_its_operator(desk: Desk) -> None:
    asyncio.run(desk.submit(desk.op(), OBSERVER))
    assert desk.events[0]["by"] == "viewer"


def test_result_of_a_kill_is_on_disk_before_the_node_ends(desk: Desk) -> None:
    async def scenario() -> None:
        ended = asyncio.get_running_loop().create_future()

        async def act(op: Op) -> ApplyResult:
            return ApplyResult(
                "done", "leaving", after_answer=lambda: ended.set_result(desk.journal.find_op(op.op_id))
            )

        desk.node.act = act
        answer = await desk.submit(desk.op("kill"))
        assert not ended.done()  # the answer comes first
        assert (await ended).result == answer

    asyncio.run(scenario())
    assert desk.journal._file.writer.synchronous == "FULL"


def test_kill_takes_effect_even_when_its_caller_went_away(desk: Desk) -> None:
    async def scenario() -> None:
        go = asyncio.Event()
        ended = asyncio.Event()

        async def act(op: Op) -> ApplyResult:
            await go.wait()
            return ApplyResult("done", "leaving", after_answer=ended.set)

        desk.node.act = act
        caller = asyncio.create_task(desk.submit(desk.op("kill")))
        await desk.node.began.wait()
        caller.cancel()
        await asyncio.gather(caller, return_exceptions=True)
        assert not ended.is_set()
        go.set()
        await asyncio.wait_for(ended.wait(), 60)

    asyncio.run(scenario())


def test_second_kill_of_a_leaving_node_is_done_without_another_act(desk: Desk) -> None:
    desk.node.state = State.LEAVING
    answer = asyncio.run(desk.submit(desk.op("kill")))
    assert (answer["result"], answer["state"]) == ("done", "leaving")
    assert desk.node.applied == []


@pytest.mark.parametrize(
    ("raised", "code", "printed"),
    [
        (Refused("unsupported", "cordon is not in this build"), "unsupported", "cordon is not in this build"),
        (LocalError("no such thing"), "failed", "no such thing"),
        (
            ZeroDivisionError("by zero\nsecond line"),
            "failed",
            "internal error (ZeroDivisionError); see `qd failures`",
        ),
        (OSError("disk gone\nsecond line"), "failed", "OSError: disk gone"),
    ],
)
def test_op_whose_act_raises_is_refused_and_the_answer_is_kept(
    desk: Desk, raised: Exception, code: str, printed: str
) -> None:
    async def act(op: Op) -> ApplyResult:
        raise raised

    desk.node.act = act
    message = desk.op("cordon")
    answer = asyncio.run(desk.submit(message))
    assert (answer["result"], answer["code"], answer["reason"]) == ("refused", code, printed)
    assert asyncio.run(desk.submit(message)) == answer
    assert len(desk.node.applied) == 1


def test_op_is_refused_when_it_cannot_be_made_durable(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*args: Any, **kw: Any) -> None:
        raise Refused("journal_full", "the journal can't be written")

    monkeypatch.setattr(desk.journal, "accept_op", full)
    answer = asyncio.run(desk.submit(desk.op("kill")))
    assert (answer["result"], answer["code"]) == ("refused", "journal_full")
    assert desk.node.applied == []


def test_kill_is_answered_even_when_its_result_cannot_be_kept(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*args: Any, **kw: Any) -> None:
        raise Refused("journal_full", "the journal can't be written")

    monkeypatch.setattr(desk.journal, "commit", full)
    answer = asyncio.run(desk.submit(desk.op("kill")))
    assert answer["result"] == "done"
    assert "can't be written" in answer["reason"]


def test_event_sink_that_raises_does_not_change_the_answer(desk: Desk) -> None:
    def emit(kind: str, **fields: Any) -> None:
        raise RuntimeError("no room")

    desk.control._emit = emit
    assert asyncio.run(desk.submit(desk.op("drain")))["result"] == "done"
    assert desk.control.counters["emit_failed"] == 1


def test_invitation_is_told_by_its_own_event_and_its_refusal_by_that_of_ops(desk: Desk) -> None:
    async def run() -> None:
        for line, result in ((ADMIN, "done"), (OPERATOR, "refused")):
            invite = desk.op("invite", fields={"ttl_ms": 1000})
            assert (await desk.submit(invite, line))["result"] == result

    asyncio.run(run())
    assert [(event["kind"], event["code"]) for event in desk.events] == [("control.received", "role")]


@given(message=st.binary(max_size=200), signature=st.text(max_size=100) | st.binary(max_size=100))
def test_garbage_is_answered_with_a_refusal(
    tmp_path_factory: pytest.TempPathFactory, message: bytes, signature: str | bytes
) -> None:
    desk = garbage_desk(tmp_path_factory)
    answer = asyncio.run(desk.control.submit(message, signature, None))
    assert (set(answer), answer["result"]) == (RESULT_KEYS, "refused")
    trusted = asyncio.run(desk.submit(message))
    assert trusted["result"] == "refused"
    assert desk.node.applied == []


_garbage: list[Desk] = []


def garbage_desk(factory: pytest.TempPathFactory) -> Desk:
    if not _garbage:
        _garbage.append(Desk(factory.mktemp("garbage")))
    return _garbage[0]
