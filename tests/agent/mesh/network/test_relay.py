"""A relay connects permitted callers to members of its mesh only, within limits, and leaves nothing behind."""

import asyncio

import pytest

from agent.mesh.network.relay import RelayLimits
from agent.protocol.api.relay import ARRIVE, RELAY
from discovery.errors import Refused, Unreachable
from discovery.identity import Identity, id_text
from discovery.lifecycle import State
from discovery.links import Link, Tunnel, dial
from tests.agent.mesh.network.relay_nodes import NetworkNode, answer_of, network
from tests.raw_rpc import raw
from tests.waiting import async_wait_until


async def ask(gateway: NetworkNode, caller: Identity, username: str, params) -> Tunnel:
    link = await dial(gateway.addr, identity=caller, username=username, expect_pub=gateway.identity.pub)
    return await link.tunnel(RELAY, params, 3.0)


@pytest.mark.parametrize(
    ("username", "params", "code"),
    [
        ("home", {"target": "0123456789abcdef"}, "unknown"),
        ("home", {"target": "10.0.0.1:22"}, "unknown"),
        ("home", {"host": "127.0.0.1", "port": 22}, "unknown"),
        ("home", "TARGET", "unknown"),
        ("home", {"target": "SELF"}, "unknown"),
        ("home", {"target": 7}, "unknown"),
    ],
)
def test_relay_with_bad_target_refuses(username: str, params, code: str) -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far") as (_, _, gateway, target):
            known = {"TARGET": id_text(target.member.id), "SELF": id_text(gateway.member.id)}
            asked = {k: known.get(v, v) for k, v in params.items()} if isinstance(params, dict) else params
            with pytest.raises(Refused) as why:
                await ask(gateway, Identity.from_seed(b"p" * 32), username, asked)
            assert why.value.code == code and gateway.relay.counters == {f"relay_{code}": 1}
            assert len(gateway.relay.tunnels) == 0

    asyncio.run(run())


def test_relay_to_dead_or_departed_member_refuses() -> None:
    async def run() -> None:
        async with network("alpha-gateway", "alpha-far") as (_, gateway, target):
            for state in (State.DEAD, State.LEAVING):
                target.state = state
                with pytest.raises(Refused) as why:
                    await ask(
                        gateway, Identity.from_seed(b"p" * 32), "op", {"target": id_text(target.member.id)}
                    )
                assert why.value.code == "unknown"

    asyncio.run(run())


def test_relay_for_mesh_login_reaches_own_mesh_only() -> None:
    async def run() -> None:
        async with network("alpha-node", "beta-gateway", "beta-far", "gamma-far") as (
            _,
            a,
            gateway,
            own,
            other,
        ):
            with pytest.raises(Refused) as why:
                await ask(gateway, a.mesh_identity, "mesh", {"target": id_text(other.member.id)})
            assert why.value.code == "unknown"
            tunnel = await ask(gateway, a.mesh_identity, "mesh", {"target": id_text(own.member.id)})
            assert tunnel.response == {"way": "dialled"}

    asyncio.run(run())


@pytest.mark.parametrize("banner", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"SSH-2.0-OpenSSH_9.2p1\r\n"])
def test_relay_to_address_of_another_server_refuses(banner: bytes) -> None:
    async def run() -> None:
        async with network("alpha-gateway", "alpha-far") as (w, gateway, target):
            heard: list[bytes] = []

            async def web(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                writer.write(banner)
                heard.append(await reader.read(100))
                writer.close()

            server = await asyncio.start_server(web, "127.0.0.1", 0)
            w.wrong["alpha-gateway", "alpha-far"] = [server.sockets[0].getsockname()]
            person = Identity.from_seed(b"p" * 32)
            with pytest.raises(Refused, match="is not a node") as why:
                await ask(gateway, person, "home", {"target": id_text(target.member.id)})
            assert why.value.code == "no_route"
            await async_wait_until(lambda: heard == [b""])
            server.close()
            await server.wait_closed()

            w.wrong.clear()
            link = await dial(gateway.addr, identity=person, username="home", expect_pub=gateway.identity.pub)
            more = {"target": id_text(target.member.id), "host": "127.0.0.1", "port": gateway.addr[1]}
            tunnel = await link.tunnel(RELAY, more, 3.0)
            assert (await tunnel.read()).startswith(b"SSH-2.0-")
            assert len(gateway.relay.tunnels) == 1 and target.listener.waiting == 1

    asyncio.run(run())


def test_arrive_by_non_member_is_refused() -> None:
    async def run() -> None:
        async with network("alpha-node", "beta-gateway", "beta-far") as (_, a, _, target):
            for identity, username in ((a.mesh_identity, "mesh"), (Identity.from_seed(b"p" * 32), "home")):
                link = await dial(target.addr, identity=identity, username=username, expect_pub=None)
                with pytest.raises(Refused) as why:
                    await link.tunnel(ARRIVE, {}, 3.0)
                assert why.value.code == "login"
                await link.close()
            # a gateway of another mesh, on a link that this node dialled, is no member of ours either
            link = await dial(
                a.addr,
                identity=target.mesh_identity,
                username="mesh",
                expect_pub=a.identity.pub,
                methods=target.methods,
            )
            (accepted,) = a.listener.links
            with pytest.raises(Refused) as why:
                await accepted.tunnel(ARRIVE, {}, 3.0)
            assert why.value.code == "login" and target.relay.counters["relay_login"] == 3
            await link.close()

    asyncio.run(run())


def test_tunnels_over_limit_are_refused_until_others_close() -> None:
    limits = RelayLimits(max_tunnels=3, max_tunnels_per_login=2)

    async def run() -> None:
        async with network("alpha-gateway", "alpha-far", "alpha-node", limits=limits) as (
            _,
            gateway,
            target,
            node,
        ):
            request = {"target": id_text(target.member.id)}

            async def link_as(identity: Identity, username: str) -> Link:
                return await dial(
                    gateway.addr,
                    identity=identity,
                    username=username,
                    expect_pub=None,
                    mesh_keys=node.mesh_keys,
                )

            person = await link_as(Identity.from_seed(b"p" * 32), "home")
            member = await link_as(node.identity, "member")
            tunnels = [await person.tunnel(RELAY, request, 3.0) for _ in range(2)]
            with pytest.raises(Refused) as why:
                await person.tunnel(RELAY, request, 3.0)
            assert why.value.code == "share"
            tunnels.append(await member.tunnel(RELAY, request, 3.0))
            with pytest.raises(Refused) as why:
                await member.tunnel(RELAY, request, 3.0)
            assert why.value.code == "full"
            assert gateway.relay.counters == {"relay_share": 1, "relay_full": 1}
            tunnels[0].close()
            await async_wait_until(lambda: len(gateway.relay.tunnels) == 2)
            await member.tunnel(RELAY, request, 3.0)
            await person.close()
            await member.close()
            await async_wait_until(lambda: len(gateway.relay.tunnels) == 0)

    asyncio.run(run())


def test_idle_tunnel_is_closed_and_counted() -> None:
    async def run() -> None:
        async with network("alpha-gateway", "alpha-far", limits=RelayLimits(idle_s=0.2)) as (
            _,
            gateway,
            target,
        ):
            tunnel = await ask(
                gateway, Identity.from_seed(b"p" * 32), "home", {"target": id_text(target.member.id)}
            )
            while await tunnel.read():
                pass
            assert gateway.relay.counters == {"relay_idle": 1}
            await async_wait_until(lambda: target.listener.waiting == 0)

    asyncio.run(run())


def test_closing_relay_closes_its_tunnels() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far") as (w, caller, gateway, target):
            w.part(("alpha-node", "alpha-far"))
            link, _ = await caller.reach.link_to(target.member)
            await gateway.relay.close()
            await asyncio.wait_for(link.wait_closed(), 60)
            await async_wait_until(lambda: not target.listener.links)
            with pytest.raises(Unreachable, match="relays 0"):
                await answer_of(caller, target)
        left = asyncio.all_tasks() - {asyncio.current_task()}
        assert not left

    asyncio.run(run())


def test_closing_target_closes_callers_link() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far") as (w, caller, gateway, target):
            w.part(("alpha-node", "alpha-far"))
            link, _ = await caller.reach.link_to(target.member)
            await target.listener.close()
            await asyncio.wait_for(link.wait_closed(), 60)
            await async_wait_until(lambda: len(gateway.relay.tunnels) == 0)

    asyncio.run(run())


async def ask_as_operator(relay: NetworkNode, target: NetworkNode) -> Tunnel:
    return await ask(relay, Identity.from_seed(b"p" * 32), "op", {"target": id_text(target.member.id)})


async def hold_backbone_link(publisher: NetworkNode, gateway: NetworkNode) -> Link:
    """Has the publisher dial the gateway, and returns the gateway's end of the link."""
    await publisher.backbone.link_to(gateway.member)
    await async_wait_until(lambda: gateway.backbone_link(publisher.member.id) is not None)
    return gateway.backbone.links.all[0]


def test_backbone_member_that_was_dialled_calls_back_without_member_rights() -> None:
    async def run() -> None:
        async with network("alpha-gateway", "beta-gateway") as (_, gateway, publisher):
            link = await hold_backbone_link(publisher, gateway)
            _, login_kind, _ = await link.call(raw("who"), {}, 30.0)
            assert login_kind == "backbone"

    asyncio.run(run())


def test_relay_to_other_mesh_behind_nat_uses_the_held_link_despite_equal_addresses() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "beta-gateway") as (net, host, gateway, publisher):
            await hold_backbone_link(publisher, gateway)
            for relay, way in ((gateway, "held"), (host, "forwarded")):
                net.wrong[relay.name, publisher.name] = [host.addr]
                tunnel = await ask_as_operator(relay, publisher)
                assert tunnel.response == {"way": way}
                assert (await tunnel.read()).startswith(b"SSH-2.0-")
            assert publisher.listener.waiting == 2

    asyncio.run(run())


def test_relay_to_other_mesh_dials_if_the_gateway_refuses() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "beta-gateway") as (net, host, gateway, publisher):
            net.part((gateway.name, publisher.name))
            tunnel = await ask_as_operator(host, publisher)
            assert tunnel.response == {"way": "dialled"}

    asyncio.run(run())


def test_relay_to_unreachable_mesh_is_forwarded_only_once() -> None:
    async def run() -> None:
        async with network("alpha-gateway", "alpha-gateway-2", "beta-gateway") as (
            net,
            first,
            second,
            target,
        ):
            net.part((first.name, target.name), (second.name, target.name))
            with pytest.raises(Refused):
                await ask_as_operator(first, target)
            assert first.relay.counters == second.relay.counters == {"relay_no_route": 1}

    asyncio.run(run())


def test_arrive_by_backbone_member_is_limited_to_one_share() -> None:
    async def run() -> None:
        limits = RelayLimits(max_tunnels_per_login=1)
        async with network("alpha-gateway", "beta-gateway", limits=limits) as (_, gateway, publisher):
            link = await hold_backbone_link(publisher, gateway)
            await link.tunnel(ARRIVE, {}, 30.0)
            with pytest.raises(Refused) as refused:
                await link.tunnel(ARRIVE, {}, 30.0)
            assert refused.value.code == "share"

    asyncio.run(run())
