"""Routes to a member: direct where it can be dialled, else through a gateway. Its key is proven on both."""

import asyncio
import contextlib
import time

import pytest
from msgspec.structs import replace

from agent.mesh.network import connections, direct_dialer, relay_dialer
from agent.mesh.network import open_links as openlinks
from agent.mesh.network import router as reach
from agent.mesh.network.open_links import OpenLinks
from agent.mesh.network.relay_choice import relays_among
from discovery.errors import Refused, Unreachable
from discovery.lifecycle import State
from discovery.links import Limits
from tests.agent.mesh.network.relay_nodes import answer_of, network
from tests.discovery.links.loopback_links import bound
from tests.discovery.links.test_slow_login import LATE_S, slow_way
from tests.raw_rpc import raw
from tests.waiting import async_wait_until


def test_reachable_member_is_called_direct() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "beta-node") as (_, a, _, b):
            assert await answer_of(a, b) == (["beta-node", "mesh", "of alpha"], "direct")
            gateway = a.network.stations["alpha-gateway"]
            assert await answer_of(a, gateway) == (["alpha-gateway", "member", "of alpha-node"], "direct")
            assert gateway.member.id in [node for what, node in a.gossip.heard if what == "answered"]

    asyncio.run(run())


def test_unreachable_member_is_called_through_gateway() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far") as (w, caller, gateway, target):
            w.part(("alpha-node", "alpha-far"))
            assert await answer_of(caller, target) == (["alpha-far", "member", "of alpha-node"], "relay")
            assert len(gateway.relay.tunnels) == 1
            link, via = await caller.reach.link_to(target.member)
            assert via == "relay" and len(caller.reach.relayed_links) == 1
            assert ("answered", target.member.id) in caller.gossip.heard
            await link.close()
            await async_wait_until(lambda: len(gateway.relay.tunnels) == 0)
            await async_wait_until(lambda: len(caller.reach.relayed_links) == 0)

    asyncio.run(run())


def test_remote_node_is_called_through_its_gateway() -> None:
    async def run() -> None:
        async with network("alpha-node", "beta-gateway", "beta-far") as (w, caller, gateway, target):
            w.part(("alpha-node", "beta-far"))
            assert await answer_of(caller, target) == (["beta-far", "mesh", "of alpha"], "relay")
            assert len(gateway.relay.tunnels) == 1

    asyncio.run(run())


def test_remote_node_without_reachable_gateway_is_called_through_own_gateway() -> None:
    async def run() -> None:
        names = ("alpha-node", "alpha-gateway", "beta-gateway", "beta-far")
        async with network(*names) as (w, caller, gateway, foreign, target):
            w.part(("alpha-node", "beta-far"), ("alpha-node", "beta-gateway"))
            assert await answer_of(caller, target) == (["beta-far", "mesh", "of alpha"], "relay")
            assert len(gateway.relay.tunnels) == 1 and len(foreign.relay.tunnels) == 0

    asyncio.run(run())


def test_member_that_only_dials_out_is_called_over_its_gateway_link() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-nat") as (w, caller, gateway, target):
            w.part(("alpha-node", "alpha-nat"))
            w.apart.add(("alpha-gateway", "alpha-nat"))
            target.contacts.keep_gateway_link((gateway.member.id,))
            await async_wait_until(lambda: gateway.contacts.open_link(target.member.id) is not None)
            await async_wait_until(lambda: target.contacts.gateway == gateway.member.id)
            assert await answer_of(caller, target) == (["alpha-nat", "member", "of alpha-node"], "relay")
            assert len(target.relay.tunnels) == 1
            (accepted,) = [x for x in target.listener.links if x.login.kind == "member"]
            assert accepted.addr == gateway.addr

    asyncio.run(run())


@pytest.mark.parametrize("caller_name", ["alpha-console", "beta-node"])
def test_member_behind_nat_is_called_through_any_node_that_has_a_link(caller_name: str) -> None:
    async def run() -> None:
        names = (caller_name, "alpha-rented-1", "alpha-rented-2", "alpha-nat")
        async with network(*names) as (w, caller, _, rented, target):
            w.apart |= {(name, "alpha-nat") for name in names}
            target.outside = bytes([192, 0, 2, 2])
            with pytest.raises(Unreachable, match="is behind NAT, and can't be reached"):
                await answer_of(caller, target)
            target.contacts.keep_outside_links((rented.member.id,))
            await async_wait_until(lambda: rented.contacts.open_link(target.member.id) is not None)
            (who, *_), route = await answer_of(caller, target)
            assert (who, route, len(rented.relay.tunnels)) == ("alpha-nat", "relay", 1)

    asyncio.run(run())


def test_member_that_once_answered_directly_is_called_through_another_host_in_the_end() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-between", "alpha-far") as (w, caller, _, target):
            w.wrong["alpha-node", "alpha-far"] = []
            known = target.member
            known.addr = target.addr
            assert (await caller.reach.call(known, raw("who"), {}, 60.0))[1] == "relay"

    asyncio.run(run())


def test_member_that_was_too_slow_for_every_route_gets_no_more_connections_from_relays(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(direct_dialer, "SLOW_FAILURE_S", 0.0)

    async def run() -> None:
        async with network("alpha-node", "alpha-between", "alpha-far") as (w, caller, between, target):
            w.part(("alpha-node", "alpha-far"), ("alpha-between", "alpha-far"))
            known = target.member
            known.addr, known.since = target.addr, time.monotonic()
            with pytest.raises(Unreachable):
                await caller.reach.call(known, raw("who"), {}, 60.0)
            assert not between.relay.counters, "it has just started"
            known.since -= reach.RELAYS_RETRY_S
            known.record = replace(known.record, incarnation=2)
            for _ in range(3):
                with pytest.raises(Unreachable):
                    await caller.reach.call(known, raw("who"), {}, 60.0)
            assert between.relay.counters == {"relay_no_route": 1}
            w.apart.remove(("alpha-between", "alpha-far"))
            known.record = replace(known.record, incarnation=3)
            assert (await caller.reach.call(known, raw("who"), {}, 60.0))[1] == "relay"

    asyncio.run(run())


def test_overloaded_node_waits_for_its_logins_at_both_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_dialer, "DIRECT_TIMEOUT_S", LATE_S / 2)
    monkeypatch.setattr(connections, "DIAL_TIMEOUT_S", LATE_S / 2)

    async def run() -> None:
        async with network("alpha-node", "alpha-far") as (w, caller, target), slow_way(target.addr) as slow:
            w.wrong["alpha-node", "alpha-far"] = [slow]
            target.listener.limits = Limits(login_timeout_s=LATE_S / 2)
            target.listener.scale_timeout = target.contacts.scale_timeout
            caller.gossip.slowness = 1000
            with pytest.raises(Unreachable, match="closed the connection"):
                await answer_of(caller, target)
            caller.gossip.slowness, target.gossip.slowness = 1, 1000
            with pytest.raises(Unreachable, match="no response"):
                await caller.contacts.link_to(target.member)
            caller.gossip.slowness = 1000
            assert (await answer_of(caller, target))[1] == "direct"

    asyncio.run(run())


@pytest.mark.parametrize("nat", [False, True])
def test_call_back_over_relayed_link_reports_relay(nat: bool) -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far") as (w, caller, gateway, target):
            w.part(("alpha-node", "alpha-far"))
            if nat:
                w.apart.add(("alpha-gateway", "alpha-far"))
                await target.contacts.link_to(gateway.member)
                await async_wait_until(lambda: gateway.contacts.open_link(target.member.id) is not None)
            assert (await answer_of(caller, target))[1] == "relay"
            await async_wait_until(lambda: target.contacts.open_link(caller.member.id) is not None)
            (who, *_), route = await answer_of(target, caller)
            assert (who, route) == ("alpha-node", "relay")
            assert len(target.reach.relayed_links) == 0  # it is the caller's link, not one more
            assert (await answer_of(target, gateway))[1] == "direct"

    asyncio.run(run())


def test_relay_that_dialled_wrong_host_uses_targets_own_link() -> None:
    async def run() -> None:
        names = ("alpha-node", "alpha-gateway", "alpha-nat", "alpha-other")
        async with network(*names) as (w, caller, gateway, target, other):
            w.part(("alpha-node", "alpha-nat"))
            w.wrong["alpha-gateway", "alpha-nat"] = [other.addr]
            target.contacts.keep_gateway_link((gateway.member.id,))
            await async_wait_until(lambda: gateway.contacts.open_link(target.member.id) is not None)
            assert (await answer_of(caller, target))[1] == "relay"
            assert len(target.relay.tunnels) == 1

    asyncio.run(run())


def test_gateway_connecting_to_wrong_node_is_refused_by_key() -> None:
    async def run() -> None:
        names = ("alpha-node", "alpha-gateway", "alpha-far", "alpha-liar")
        async with network(*names) as (w, caller, _, target, liar):
            w.part(("alpha-node", "alpha-far"))
            w.wrong["alpha-gateway", "alpha-far"] = [liar.addr]
            w.part(("alpha-liar", "alpha-far"))
            with pytest.raises(Refused, match="alpha-gateway connected this node to the wrong host") as why:
                await answer_of(caller, target)
            assert why.value.code == "host_key"
            assert len(caller.reach.relayed_links) == 0

    asyncio.run(run())


@pytest.mark.parametrize("is_relayed", [False, True])
def test_target_without_the_mesh_key_is_refused(is_relayed: bool) -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far") as (w, caller, _, target):
            if is_relayed:
                w.part(("alpha-node", "alpha-far"))
            target.mesh_keys = [b"expired"]
            # A login of this kind needs no proof, so only the caller can refuse.
            target.listener.authorise = lambda *login: replace(target.authorise(*login), kind="knock")
            with pytest.raises(Refused, match="no valid mesh key"):
                await answer_of(caller, target)

    asyncio.run(run())


@pytest.mark.parametrize("is_relayed", [False, True])
def test_link_that_opens_after_a_lock_out_is_closed(is_relayed: bool) -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far") as (w, caller, _, target):
            if is_relayed:
                w.part(("alpha-node", "alpha-far"))

            def lock_out_during_login(*login):
                caller.gossip.removed.add(target.member.id)
                return target.authorise(*login)

            target.listener.authorise = lock_out_during_login
            with pytest.raises((Refused, Unreachable)):
                await answer_of(caller, target)
            await async_wait_until(lambda: not target.listener.links)

    asyncio.run(run())


def test_abort_of_member_links_includes_relayed_links_and_spares_other_meshes() -> None:
    async def run() -> None:
        names = ("alpha-node", "alpha-gateway", "alpha-far", "beta-node")
        async with network(*names) as (w, caller, gateway, target, foreign):
            w.part(("alpha-node", "alpha-far"))
            await answer_of(caller, target)
            await answer_of(caller, foreign)
            caller.reach.abort_member_links(lambda node: node != gateway.member.id)
            await async_wait_until(lambda: len(caller.reach.relayed_links) == 0)
            assert len(caller.reach.direct_links) == 1

    asyncio.run(run())


def test_call_without_any_route_reports_attempts() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far") as (w, caller, gateway, target):
            w.part(("alpha-node", "alpha-far"), ("alpha-gateway", "alpha-far"))
            with pytest.raises(Unreachable) as why:
                await answer_of(caller, target)
            for word in ("alpha-far", "direct", "no address", "alpha-gateway", "no open link"):
                assert word in str(why.value)
            assert gateway.relay.counters == {"relay_no_route": 1}
            assert len(gateway.relay.tunnels) == 0

    asyncio.run(run())


def test_target_refusing_our_mesh_refuses_through_relay_too() -> None:
    async def run() -> None:
        async with network("alpha-node", "beta-gateway", "beta-far") as (w, caller, _, target):
            w.part(("alpha-node", "beta-far"))
            target.listed.clear()
            with pytest.raises(Refused) as why:
                await answer_of(caller, target)
            assert why.value.code == "login"

    asyncio.run(run())


@pytest.mark.parametrize("apart", [False, True])
def test_member_that_does_not_know_us_yet_is_tried_again(
    apart: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reach, "LOGIN_RETRY_S", (0.05, 0.1))

    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far") as (w, caller, _, target):
            if apart:
                w.part(("alpha-node", "alpha-far"))
            target.strangers = {"alpha-node"}
            asked = asyncio.create_task(answer_of(caller, target))
            await async_wait_until(lambda: target.listener.counters["login"] == 1)
            target.strangers = set()
            assert (await asked)[1] == ("relay" if apart else "direct")
            target.strangers = {"alpha-node"}
            (await caller.reach.link_to(target.member))[0].abort()
            with pytest.raises(Refused) as why:
                await answer_of(caller, target)
            assert why.value.code == "login"
            await async_wait_until(lambda: target.listener.counters["login"] == 4)

    asyncio.run(run())


def test_relayed_link_is_replaced_once_direct_route_works(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(direct_dialer, "SLOW_FAILURE_S", -1.0)
    monkeypatch.setattr(direct_dialer, "DIRECT_RETRY_S", 0.2)
    monkeypatch.setattr(openlinks, "IDLE_CLOSE_S", 0.0)

    async def run() -> None:
        async with network("alpha-node", "beta-gateway", "beta-far") as (w, caller, _, target):
            w.part(("alpha-node", "beta-far"))
            assert (await answer_of(caller, target))[1] == "relay"
            w.apart.clear()
            while (await answer_of(caller, target))[1] != "direct":  # noqa: ASYNC110
                await asyncio.sleep(0.01)

            def open_links(links: OpenLinks) -> int:
                caller.reach.close_idle()
                return len(links)

            await async_wait_until(lambda: open_links(caller.reach.relayed_links) == 0)
            await async_wait_until(lambda: open_links(caller.reach.direct_links) == 0)

    asyncio.run(run())


def test_blackhole_address_delays_only_first_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_dialer, "DIRECT_TIMEOUT_S", 0.6)
    monkeypatch.setattr(
        reach, "ROUTE_HEAD_START_S", 60.0
    )  # else a slow relay lets the direct route be tried, too

    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far", "beta-far") as (
            w,
            caller,
            _,
            own,
            other,
        ):
            hole = bound()
            hole.listen(8)
            hole.setblocking(False)

            def connections() -> int:
                """Returns how many connections the hole has got since the last call."""
                count = 0
                with contextlib.suppress(BlockingIOError):
                    while hole.accept()[0].close() is None:
                        count += 1
                return count

            for target in (own, other):
                w.wrong["alpha-node", target.name] = [hole.getsockname()]
                assert (await answer_of(caller, target))[1] == "relay"
                assert connections()
                (await caller.reach.link_to(target.member))[0].abort()
                await async_wait_until(lambda: len(caller.reach.relayed_links) == 0)
                assert (await answer_of(caller, target))[1] == "relay"
                assert not connections()
                (await caller.reach.link_to(target.member))[0].abort()
            hole.close()

    asyncio.run(run())


def test_idle_relayed_links_make_room_for_more_targets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_dialer, "MAX_RELAYED_LINKS", 2)

    async def run() -> None:
        names = [f"alpha-far-{i}" for i in range(5)]
        async with network("alpha-node", "alpha-gateway", *names) as (w, caller, _, *targets):
            w.part(*(("alpha-node", name) for name in names))
            answers = await asyncio.gather(*(answer_of(caller, t) for t in targets))
            assert [a[0][0] for a in answers] == names and {a[1] for a in answers} == {"relay"}
            assert len(caller.reach.relayed_links) <= 2

    asyncio.run(run())


def test_call_over_relayed_link_limit_is_refused_until_one_is_free(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(relay_dialer, "MAX_RELAYED_LINKS", 1)
    monkeypatch.setattr(relay_dialer, "SLOT_TIMEOUT_S", 0.2)

    async def run() -> None:
        async with network("alpha-node", "alpha-gateway", "alpha-far-1", "alpha-far-2") as (
            w,
            caller,
            _,
            one,
            two,
        ):
            w.part(("alpha-node", "alpha-far-1"), ("alpha-node", "alpha-far-2"))
            link, _ = await caller.reach.link_to(one.member)
            held = asyncio.create_task(link.call(raw("hang"), 1.0, 60.0))
            await async_wait_until(lambda: link.in_use)
            with pytest.raises(Refused) as why:
                await caller.reach.link_to(two.member)
            assert why.value.code == "busy"
            assert await held == "late"
            assert (await answer_of(caller, two))[1] == "relay"

    asyncio.run(run())


def test_relays_are_ordered_by_kind_then_id() -> None:
    async def run() -> None:
        async with network("a-console", "a-gateway-1", "a-gateway-2", "a-node") as (_, *stations):
            members = [s.member for s in stations]
            one, two = sorted(members[1:3], key=lambda m: m.id)
            assert relays_among(members) == [one, two, members[0]]
            stations[0].state = State.DEAD
            assert stations[0].member not in relays_among([s.member for s in stations])

    asyncio.run(run())


def test_unresponsive_link_is_avoided_while_other_route_works(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(openlinks, "UNRESPONSIVE_CLOSE_S", 0.0)

    async def run() -> None:
        async with network("alpha-node", "beta-gateway", "beta-far") as (_, caller, _, target):
            link, via = await caller.reach.link_to(target.member)
            assert via == "direct"
            caller.reach.mark_unresponsive(link)
            another, via = await caller.reach.link_to(target.member)
            assert via == "direct" and another is not link
            caller.reach.close_idle()
            await async_wait_until(lambda: link.closed)
            assert not another.closed

    asyncio.run(run())


def test_call_over_a_link_that_has_just_closed_fails_as_unreachable_beside_an_earlier_call() -> None:
    async def run() -> None:
        async with network("alpha-node", "alpha-far") as (_, caller, target):
            link, links = await caller.contacts.link_to(target.member), caller.contacts.links
            earlier = asyncio.create_task(links.call(link, raw("who"), {}, 5.0))
            await asyncio.sleep(0)
            link.abort()
            assert not links.has_link(target.member.id) and not earlier.done()
            for call in (links.call(link, raw("who"), {}, 5.0), earlier):
                with pytest.raises(Unreachable):
                    await call

    asyncio.run(run())
