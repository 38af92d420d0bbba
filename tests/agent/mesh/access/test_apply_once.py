"""An op is applied once, however often it is sent, whoever goes away, and over a restart."""

import asyncio
import hashlib

import pytest

from agent.mesh.access.op_interfaces import ApplyResult
from agent.protocol.ops.message import Op, decode_op
from agent.system.files.disk_threads import STALLED_AFTER_S
from discovery.lifecycle import State
from tests.agent.mesh.access.op_fixtures import ADMIN, NOW, OBSERVER, OPERATOR, TARGET, Desk
from tests.agent.mesh.access.op_fixtures import desk as desk
from tests.stuck_writer import stuck_writer


def test_nonce_serves_once_and_not_after_its_time(desk: Desk) -> None:
    async def scenario() -> None:
        given_ = desk.control.challenge()
        assert given_["wall_ms"] == NOW
        first = await desk.submit(desk.op("drain", nonce=given_["nonce"]))
        second = await desk.submit(desk.op("drain", nonce=given_["nonce"]))
        assert (first["result"], second["code"]) == ("done", "unknown_nonce")
        late = desk.control.challenge()["nonce"]
        desk.mono += 120
        assert (await desk.submit(desk.op("drain", nonce=late)))["code"] == "unknown_nonce"

    asyncio.run(scenario())


def test_refused_op_leaves_its_nonce_and_op_id_usable(desk: Desk) -> None:
    async def scenario() -> None:
        message = desk.op()
        assert (await desk.submit(message, OBSERVER))["code"] == "role"
        assert (await desk.submit(message))["result"] == "done"

    asyncio.run(scenario())


def test_op_refused_during_an_update_succeeds_with_the_same_bytes_afterwards(desk: Desk) -> None:
    async def scenario() -> None:
        desk.node.state = State.UPDATING
        message = desk.op("drain")
        assert (await desk.submit(message))["code"] == "in_update"
        desk.node.state = State.ALIVE
        assert (await desk.submit(message))["result"] == "done"

    asyncio.run(scenario())


def test_repeated_op_gets_the_recorded_answer_and_is_not_applied_again(desk: Desk) -> None:
    async def scenario() -> None:
        message = desk.op("drain")
        first = await desk.submit(message)
        desk.node.state = State.DRAINING
        desk.wall += 10**8
        assert await desk.submit(message) == first
        assert await desk.submit(message, ADMIN) == first
        assert len(desk.node.applied) == 1
        assert len(desk.events) == 1

    asyncio.run(scenario())


def test_repeated_op_is_answered_from_the_record_after_a_restart(desk: Desk) -> None:
    message = desk.op("kill")
    first = asyncio.run(desk.submit(message))
    desk.restart()
    assert asyncio.run(desk.submit(message)) == first
    assert len(desk.node.applied) == 1


def test_op_id_with_other_content_is_refused_also_after_a_restart(desk: Desk) -> None:
    message = desk.op("drain")
    asyncio.run(desk.submit(message))
    op_id = decode_op(message).op_id
    assert asyncio.run(desk.submit(desk.op("kill", op_id=op_id)))["code"] == "op_id_reused"
    desk.restart()
    assert asyncio.run(desk.submit(desk.op("kill", op_id=op_id)))["code"] == "op_id_reused"
    assert desk.node.applied == [("drain", "ops1")]


def acting_slowly(desk: Desk) -> asyncio.Event:
    """Its ops are applied only once that is set."""
    go = asyncio.Event()

    async def act(op: Op) -> ApplyResult:
        await go.wait()
        return ApplyResult("done", "draining")

    desk.node.act = act
    return go


def test_copies_that_arrive_while_it_is_applied_wait_for_the_one_result(desk: Desk) -> None:
    async def scenario() -> None:
        go = acting_slowly(desk)
        message = desk.op("drain")
        other = desk.op("kill", op_id=decode_op(message).op_id)
        copies = [asyncio.create_task(desk.submit(message)) for _ in range(3)]
        await desk.node.began.wait()
        assert (await desk.submit(other))["code"] == "op_id_reused"
        go.set()
        answers = await asyncio.gather(*copies)
        assert answers[0]["result"] == "done"
        assert answers == [answers[0]] * 3
        assert len(desk.node.applied) == 1

    asyncio.run(scenario())


def test_caller_that_goes_away_does_not_stop_the_op(desk: Desk) -> None:
    async def scenario() -> None:
        go = acting_slowly(desk)
        message = desk.op("drain")
        caller = asyncio.create_task(desk.submit(message))
        await desk.node.began.wait()
        caller.cancel()
        with pytest.raises(asyncio.CancelledError):
            await caller
        go.set()
        assert (await desk.submit(message))["result"] == "done"
        assert len(desk.node.applied) == 1

    asyncio.run(scenario())


def test_op_cut_off_by_the_end_of_the_process_is_unknown_and_not_applied_again(desk: Desk) -> None:
    message = desk.op("drain")
    op = decode_op(message)
    accepting = desk.journal.accept_op(
        op.op_id,
        hashlib.sha256(message).digest(),
        verb="drain",
        target=TARGET,
        operator="ops1",
        at_ms=NOW,
    )
    asyncio.run(accepting)
    desk.restart()
    answer = asyncio.run(desk.submit(message))
    assert (answer["result"], answer["code"]) == ("unknown", "interrupted")
    assert desk.node.applied == []


def test_op_that_waits_for_the_disk_is_not_applied_yet_and_keeps_its_id_and_nonce(desk: Desk) -> None:
    async def scenario() -> None:
        nonce = desk.control.challenge()["nonce"]
        message = desk.op("drain", nonce=nonce)
        with stuck_writer():
            first = asyncio.create_task(desk.submit(message))
            repeated = asyncio.create_task(desk.submit(message))
            await asyncio.sleep(10)
            assert (await desk.submit(desk.op("drain", nonce=nonce)))["code"] == "unknown_nonce"
            assert not first.done() and desk.node.applied == []
            await asyncio.sleep(STALLED_AFTER_S)
            assert (await desk.submit(desk.op("drain")))["code"] == "journal_full"
            first.cancel()
        assert (await repeated)["result"] == "done"
        assert len(desk.node.applied) == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("code", ["expired", "unknown_key", "role"])
def test_op_that_loses_its_validity_while_it_waits_for_the_disk_is_never_applied(
    desk: Desk, code: str
) -> None:
    async def scenario() -> None:
        message = desk.op("drain")
        with stuck_writer():
            waiting = asyncio.create_task(desk.submit(message))
            await asyncio.sleep(10)
            if code == "expired":
                desk.wall += 3_600_000
            else:
                lines = {"unknown_key": f"{OBSERVER} viewer\n", "role": f"{OPERATOR} ops1\n"}
                (desk.place / "authorized_operators").write_text(lines[code])
        assert (await waiting)["code"] == code
        assert (await desk.submit(message))["code"] == code
        assert desk.node.applied == []

    asyncio.run(scenario())
