"""What an op is answered, what is recorded and told of it, and that a refused one changes nothing."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.mesh.access.nonces import REFUSALS_PER_MINUTE
from agent.mesh.access.op_interfaces import ApplyResult
from agent.mesh.access.unsigned import record_unsigned
from agent.protocol.ops.message import Op, decode_op
from discovery.errors import LocalError, Refused
from discovery.lifecycle import State
from tests.agent.mesh.access.op_fixtures import (
    ADMIN,
    NEAR,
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
from tests.refusals import refusal_code
from tests.stuck_writer import stuck_writer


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
                "done", "leaving", after_response=lambda: ended.set_result(desk.journal.find_op(op.op_id))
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
            return ApplyResult("done", "leaving", after_response=ended.set)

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


RUN = {"argv": ["echo", "a b"]}
REPLICATED = SimpleNamespace(recorded="replicated")


def test_op_is_committed_with_its_content_and_then_its_result(desk: Desk) -> None:
    ledger = AsyncMock(**{"commit.return_value": REPLICATED})
    desk.restart(ledger=ledger)
    for verb, ends_process in (("cordon", False), ("kill", True)):
        message = desk.op(verb)
        answer = asyncio.run(desk.submit(message, content=b"content"))
        assert answer["recorded"] == "replicated"
        assert ledger.commit.await_args.args[1:] == (message, sign(message), "ops1", b"content")
        ledger.result.assert_awaited_with(answer["op_id"], verb, "done", None, None, last=ends_process)


@pytest.mark.parametrize("step", ["restriction", "check", "prepare", "commit"])
def test_op_refused_by_any_step_is_not_applied(desk: Desk, step: str) -> None:
    steps = {"restriction": Mock(), "check": Mock(), "prepare": AsyncMock(), "commit": AsyncMock()}
    steps[step].side_effect = Refused(step, "no")
    ledger = AsyncMock(commit=steps["commit"])
    desk.node.check = steps["check"]
    desk.node.prepare = steps["prepare"]
    desk.restart(ledger=ledger, check=steps["restriction"])
    assert asyncio.run(desk.submit(desk.op("drain")))["code"] == step
    assert desk.node.applied == []
    assert ledger.commit.called == (step == "commit")
    ledger.result.assert_not_called()


def test_processor_enforces_the_callers_address_and_the_hosts_max_role(desk: Desk) -> None:
    assert asyncio.run(desk.submit(desk.op("drain"), NEAR, peer_addr="10.0.0.1"))["result"] == "done"
    assert asyncio.run(desk.submit(desk.op("drain"), NEAR, peer_addr="192.0.2.1"))["code"] == "from_address"
    desk.restart(max_role="observe")
    assert asyncio.run(desk.submit(desk.op("drain"), ADMIN))["code"] == "max_role"


@pytest.mark.parametrize(
    ("verb", "code", "has_reserve", "result"),
    [
        ("drain", "journal_full", True, "done"),
        ("drain", "journal_full", False, "refused"),
        ("drain", "revoked", True, "refused"),
        ("resume", "journal_full", True, "refused"),
    ],
)
def test_disk_reserve_is_used_only_for_an_op_that_relieves_a_full_disk(desk, verb, code, has_reserve, result):
    desk.restart(ledger=AsyncMock(**{"commit.side_effect": [Refused(code, "no"), REPLICATED]}))
    desk.journal.release_reserve = AsyncMock(return_value=has_reserve)
    assert asyncio.run(desk.submit(desk.op(verb)))["result"] == result


def test_attended_op_is_audited_with_its_command_and_status_and_runs_once(desk: Desk) -> None:
    message = desk.op("run", fields=RUN)
    request = (message, sign(message, NEAR), Carrier(), "10.0.0.1")
    op_id = asyncio.run(desk.control.begin_attended(*request)).op.op_id
    assert desk.records("control.op")[0]["command"] == "echo 'a b'"
    desk.control.finish_command(op_id, "done", "exit 3", None, 3, by="ops4", fingerprint="SHA256:x")
    assert desk.records("control.result")[0]["status"] == desk.events[0]["status"] == 3
    assert refusal_code(desk.control.begin_attended, *request) == "repeated"
    assert desk.records("control.refused")[0]["code"] == "repeated"


def test_attended_op_whose_caller_leaves_during_the_write_is_recorded_as_not_started(desk: Desk) -> None:
    message = desk.op("run", fields=RUN)

    async def scenario() -> None:
        with stuck_writer():
            beginning = desk.control.begin_attended(message, sign(message, ADMIN), Carrier(), "10.0.0.1")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(beginning, 1)
        await asyncio.sleep(10)

    asyncio.run(scenario())
    assert [record["code"] for record in desk.records("control.result")] == ["interrupted"]
    assert [event["result"] for event in desk.events] == ["refused"]


def test_refused_command_is_quoted_in_the_audit_only_for_a_known_key(desk: Desk) -> None:
    for key in (OPERATOR, STRANGER):
        asyncio.run(desk.submit(desk.op("run", fields=RUN), key))
    commands = {record["code"]: record.get("command") for record in desk.records("control.refused")}
    assert commands == {"role": "echo 'a b'", "unknown_key": None}


def test_refusal_by_another_part_is_audited_with_its_signer_and_target(desk: Desk) -> None:
    message = desk.op()
    desk.control.record_refused_op(Refused("busy", "no"), message, sign(message), "put", "other")
    (record,) = desk.records("control.refused")
    assert (record["op"], record["target"], record["by"]) == ("put", "other", "ops1")


def test_refused_logins_are_audited_without_a_limit_only_for_operators(desk: Desk) -> None:
    for kind in ("op", "mesh") * 12:
        desk.control.record_refused_login(Refused("role", "no"), "connect", "other", Carrier(kind), "ops1")
    audited = [(record["carrier"], record["target"]) for record in desk.records("control.refused")]
    assert audited.count(("op", "other")) == 12
    assert audited.count(("mesh", "other")) == REFUSALS_PER_MINUTE


def test_unsigned_action_is_audited_like_a_finished_op(desk: Desk) -> None:
    record_unsigned(desk.context, "reach", "ops1", "db:5432")
    (accepted,) = desk.records("control.op")
    (result,) = desk.records("control.result")
    assert (accepted["op"], accepted["operator"], accepted["command"]) == ("reach", "ops1", "db:5432")
    assert (result["op_id"], result["result"]) == (accepted["op_id"], "done")
