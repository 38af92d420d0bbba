"""What is committed is on other nodes too, or said to be here only; what would be void is written nowhere."""

import asyncio
import hashlib
from pathlib import Path

import pytest

from agent.chain.admin.windows import WINDOW
from agent.chain.replication.replicator import ADMIN
from agent.protocol.ops.message import NAMESPACE
from discovery import sshsig
from discovery.errors import Refused
from discovery.identity import id_text
from tests.agent.chain.chain_nodes import Node, alike, mesh
from tests.agent.chain.chain_records import NODES, NOW_MS, OPS1, OPS2, STRANGER, fingerprint, mesh_op, node_op
from tests.waiting import async_wait_until


def test_commit_of_a_node_alone_is_local_and_of_one_among_others_replicated(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 1) as (net, [one]):
            alone = await one.commit(node_op("cordon", 1, one.identity))
            assert (alone.recorded, alone.by, alone.link.id) == ("local", (), 1)
            two = net.add(NODES[1])
            both = await one.commit(node_op("uncordon", 2, one.identity))
            assert (both.recorded, both.by) == ("replicated", (two.identity.id,))
            assert alike([one, two]) and two.store.head_of(ADMIN, one.identity.pub).id == 2
            assert not two.admin.state().desired(id_text(one.identity.id)).cordoned

    asyncio.run(scenario())


def test_commit_says_local_and_why_when_nobody_confirms_it(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 3) as (net, [one, *others]):
            await one.commit(node_op("cordon", 1, one.identity))
            await async_wait_until(lambda: alike([one, *others]), step_s=0.005)
            net.tear = lambda: True
            printed = await one.replicas.commit(ADMIN, "admin.own", {"verb": "x"}, timeout_s=0.05)
            assert printed.recorded == "local" and "none of 2 other nodes" in printed.reason
            net.tear = None
            await async_wait_until(lambda: not one.replicas._pushing, step_s=0.005)
            await one.replicas.tick()
            await async_wait_until(lambda: alike([one, *others]), step_s=0.005)
            again = await one.commit(node_op("uncordon", 2, one.identity))
            assert again.recorded == "replicated"
            await async_wait_until(lambda: alike([one, *others]), step_s=0.005)

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("message", "signer", "code"),
    [
        (lambda me: node_op("drain", 1, NODES[3], NOW_MS), STRANGER, "unknown_key"),
        (lambda me: node_op("drain", 1, me, NOW_MS + 365 * 86_400_000), OPS1, "not_yet"),
        (lambda me: node_op("drain", 1, me, NOW_MS - 600_000), OPS1, "expired"),
        (lambda me: mesh_op("apply", {"sha256": "0" * 64}, 1, me, NOW_MS), OPS1, "malformed"),
        (
            lambda me: mesh_op("revoke_operator", {"fingerprint": fingerprint(OPS2)}, 1, NODES[2]),
            OPS1,
            "wrong_target",
        ),
        (lambda me: b'{"v":1}', OPS1, "malformed"),
    ],
)
def test_what_would_be_void_is_refused_at_commit_and_written_nowhere(
    tmp_path: Path, message, signer, code
) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 1) as (_, [one]):
            with pytest.raises(Refused) as refused:
                await one.commit(message(one.identity), signer)
            assert refused.value.code == code
            assert one.store.chains() == []

    asyncio.run(scenario())


def test_op_committed_twice_is_refused_the_second_time(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (_, [one, two]):
            message = node_op("drain", 1, NODES[4])
            await one.commit(message)
            await async_wait_until(lambda: alike([one, two]), step_s=0.005)
            for node in (one, two):
                with pytest.raises(Refused) as refused:
                    await node.commit(message)
                assert refused.value.code == "op_id_reused"

    asyncio.run(scenario())


def test_result_and_own_word_of_a_node_reach_the_others(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (_, [one, two]):
            await one.admin.commit_own_state("maintenance", state="maintenance", reason=None)
            await one.admin.commit_result("0" * 26, "drain", "done", None)
            await async_wait_until(lambda: alike([one, two]), step_s=0.005)
            state = two.admin.state().desired(id_text(one.identity.id))
            assert state.maintenance_state == "maintenance"

    asyncio.run(scenario())


def test_spec_that_is_in_force_is_read_from_its_record_on_every_node(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 2) as (net, [one, two]):
            for n, content in enumerate((b"[[daemon]]\n", b"x" * 150_000), 1):
                net.now_ms += 5
                args = {"sha256": hashlib.sha256(content).hexdigest()}
                message = mesh_op("apply", args, n, one.identity, net.now_ms)
                signature = sshsig.sign(message, OPS1, NAMESPACE)
                await one.admin.commit_op(message, signature, "ops1", content)
            await async_wait_until(lambda: alike([one, two]), step_s=0.005)
            spec = two.admin.state().spec
            assert spec is not None and spec.by == "ops1"
            assert two.admin.spec_bytes(spec) == one.admin.spec_bytes(spec) == b"x" * 150_000
            with pytest.raises(Refused) as refused:
                await one.admin.commit_op(message, signature, "ops1", b"x" * 200_000)
            assert refused.value.code == "too_large"

    asyncio.run(scenario())


def test_full_chain_refuses_specs_then_commands_but_takes_revocations_and_records_of_others(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        async with mesh(tmp_path, 1) as (net, [roomy]):
            one = net.add(NODES[1], limit_bytes=100_000)

            async def apply(node: Node, number: int, size: int) -> None:
                args = {"sha256": hashlib.sha256(b"#" * size).hexdigest()}
                message = mesh_op("apply", args, number, node.identity)
                await node.admin.commit_op(
                    message, sshsig.sign(message, OPS1, NAMESPACE), "ops1", b"#" * size
                )

            await apply(one, 1, 70_000)
            assert one.admin.size_warning() is None
            with pytest.raises(Refused, match="no room for more specs; raise the setting admin_chain_limit"):
                await apply(one, 2, 20_000)
            assert one.store.head_of(ADMIN, one.identity.pub).id == 1
            await apply(roomy, 3, 20_000)
            assert "the admin chain uses 89K of 97K" in str(one.admin.size_warning())
            await one.commit(node_op("cordon", 4, one.identity))
            await apply(roomy, 5, 20_000)
            with pytest.raises(Refused, match="no room for more commands"):
                await one.commit(node_op("uncordon", 6, one.identity))
            with pytest.raises(Refused, match="no room for more commands"):
                await one.admin.commit_own_state(WINDOW)
            await one.commit(mesh_op("revoke_operator", {"fingerprint": fingerprint(OPS2)}, 7, one.identity))
            assert alike([one, roomy]) and fingerprint(OPS2) in roomy.admin.state().cuts

    asyncio.run(scenario())
