"""The embedded backbone with real sockets on the loopback: who is told what, and how soon."""

import asyncio
import time

import pytest

from discovery.errors import RemoteError
from discovery.identity import Identity
from discovery.lifecycle import Evidence, State
from discovery.summary import LEASE_TOPIC, SUMMARY_TOPIC, SignedSummary, pack_summary
from discovery.swim import Evicted, Joined, SwimConfig
from tests.discovery.loopback_pools import Place, Site, join, mesh_pool, summary
from tests.waiting import async_wait_until


async def meet(*sites: Site) -> None:
    """Each is told of the one before it only."""
    for site, known in zip(sites[1:], sites, strict=False):
        site.backbone.join([known.addr])
    await async_wait_until(
        lambda: all(site.sees(*(o for o in sites if o is not site)) for site in sites), step_s=0.001
    )
    await async_wait_until(lambda: all(site.backbone.swim.synced for site in sites), step_s=0.001)


def close(*sites: Site) -> None:
    for site in sites:
        site.close()


def test_backbone_beside_mesh_pools_packets_never_cross() -> None:
    async def scenario() -> None:
        sites = [Site(mesh) for mesh in ("alpha", "alpha", "beta")]
        pools = [
            mesh_pool(site.place, site.backbone.mesh, site.backbone.mesh.encode().ljust(32)) for site in sites
        ]
        join(pools[1], sites[0].addr)
        join(pools[2], sites[0].addr)
        await meet(*sites)
        await async_wait_until(lambda: bool(pools[0].swim.members and pools[1].swim.members), step_s=0.001)
        assert set(pools[0].swim.members) == {pools[1].swim.local.id}
        assert not pools[2].swim.members
        assert [sites[0].backbone.mesh_of(m) for m in sites[2].backbone.members.values()] == [
            "alpha",
            "alpha",
        ]
        assert all(m.record.mesh == "backbone" for m in sites[2].backbone.members.values())
        for site, pool in zip(sites, pools, strict=True):
            assert site.place.port.counters.keys() <= {"unknown_key"}
            assert not {"wrong_mesh", "malformed", "second_key"} & (
                pool.swim.counters.keys() | site.backbone.counters.keys()
            )
            pool.close()
        assert not sites[1].place.port.counters
        close(*sites)

    asyncio.run(scenario())


def test_members_known_through_others_meet() -> None:
    async def scenario() -> None:
        sites: dict[int, Site] = {}
        a, b, c = (Site(mesh, sites) for mesh in ("alpha", "beta", "gamma"))
        b.backbone.join([a.addr])
        await async_wait_until(lambda: a.sees(b) and b.sees(a), step_s=0.001)
        c.backbone.join([b.addr])
        await async_wait_until(lambda: a.sees(b, c) and c.sees(a, b), step_s=0.001)
        await async_wait_until(lambda: a.backbone.members[c.id].addr == c.addr, step_s=0.001)
        close(a, b, c)

    asyncio.run(scenario())


def test_two_parts_joined_by_one_greeting_become_one() -> None:
    async def scenario() -> None:
        sites: dict[int, Site] = {}
        a, b, c, d = (Site(mesh, sites) for mesh in ("alpha", "alpha", "beta", "beta"))
        await asyncio.gather(meet(a, b), meet(c, d))
        a.backbone.join([c.addr])
        await async_wait_until(lambda: a.sees(b, c, d) and d.sees(a, b, c), step_s=0.001)
        close(a, b, c, d)

    asyncio.run(scenario())


def test_greeting_whose_answer_is_lost_is_made_again() -> None:
    async def scenario() -> None:
        sites: dict[int, Site] = {}
        a, b, late = Site("alpha", sites), Site("alpha", sites), Place()
        await meet(a, b)
        a.backbone.join([late.addr, a.addr])
        await asyncio.get_running_loop().sock_recv(late.udp, 2048)
        c = Site("beta", sites, place=late)
        await async_wait_until(lambda: a.sees(b, c), step_s=0.001)
        close(a, b, c)

    asyncio.run(scenario())


def test_published_summary_is_at_every_member_before_the_next_round_of_gossip(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    wan = SwimConfig.wan
    monkeypatch.setattr(SwimConfig, "wan", lambda **more: wan(gossip_interval_s=3600.0, **more))

    async def scenario() -> None:
        sites: dict[int, Site] = {}
        a, *others = (Site(mesh, sites) for mesh in ("alpha", "alpha", "beta", "beta", "gamma"))
        await meet(a, *others)
        for epoch in range(1, 8):
            published = time.monotonic()
            a.backbone.publish(summary("alpha", epoch), age_s=0.5)
            await async_wait_until(lambda: all(o.knows("alpha", epoch, 1) for o in others), step_s=0.001)  # noqa: B023
            mesh, _, _, age_s, addr = others[0].heard[-1]
            assert mesh == "alpha" and 0.5 <= age_s < 0.6 + time.monotonic() - published
        assert addr in {site.addr for site in (a, *others)}
        close(a, *others)

    asyncio.run(scenario())


def test_summary_lost_by_publisher_is_broadcast_by_others() -> None:
    """The publisher knows one member only; that one tells the third, with its age."""

    async def scenario() -> None:
        sites: dict[int, Site] = {}
        a, b, c = (Site(mesh, sites) for mesh in ("alpha", "beta", "gamma"))
        await meet(b, c)
        b.backbone.swim.broadcast_note(
            SUMMARY_TOPIC, "alpha", pack_summary(summary("alpha")), time.monotonic(), 3.0
        )
        b.backbone.pool.flush()
        await async_wait_until(lambda: c.knows("alpha"), step_s=0.001)
        assert 3.0 <= c.heard[0][3] < 4.0 and c.heard[0][4] == b.addr
        close(a, b, c)

    asyncio.run(scenario())


def test_renewal_reaches_given_members_only() -> None:
    async def scenario() -> None:
        a, b, c = (
            Site(mesh) for mesh in ("alpha", "beta", "gamma")
        )  # no push/pull, which carries renewals too
        await meet(a, b, c)
        a.backbone.publish(summary("alpha", 1, 1))
        await async_wait_until(lambda: b.knows("alpha", 1, 1) and c.knows("alpha", 1, 1), step_s=0.001)
        for renewal in range(2, 20):
            a.backbone.renew(summary("alpha", 1, renewal), [b.id, 12345])
        await async_wait_until(lambda: b.knows("alpha", 1, 19), step_s=0.001)
        b.backbone.publish(summary("beta", 1, 1))  # would carry along what else b has to say
        await async_wait_until(lambda: c.knows("beta"), step_s=0.001)
        assert c.knows("alpha", 1, 1)
        close(a, b, c)

    asyncio.run(scenario())


def test_newcomer_is_told_the_summaries_without_waiting_for_a_renewal() -> None:
    async def scenario() -> None:
        sites: dict[int, Site] = {}
        a, b, c = (Site(mesh, sites) for mesh in ("alpha", "beta", "gamma"))
        await meet(a, b)
        for site, mesh in ((a, "alpha"), (b, "beta")):
            site.receive_summary(summary(mesh, 3), 0.0, time.monotonic(), None)
            site.backbone.publish(summary(mesh, 3))
        c.backbone.join([a.addr])
        await async_wait_until(lambda: c.knows("alpha", 3, 1) and c.knows("beta", 3, 1), step_s=0.001)
        close(a, b, c)

    asyncio.run(scenario())


def test_newcomer_without_push_pull_is_told_by_each_publisher() -> None:
    async def scenario() -> None:
        a, c = Site("alpha"), Site("gamma")  # neither can call the other
        a.backbone.publish(summary("alpha", 3), age_s=2.0)
        c.backbone.join([a.addr])
        await async_wait_until(lambda: c.knows("alpha", 3, 1), step_s=0.001)
        assert c.heard[0][3] >= 2.0
        close(a, c)

    asyncio.run(scenario())


@pytest.mark.parametrize("withdrawn", [False, True])
def test_newcomer_is_not_told_a_summary_past_its_time_or_withdrawn(withdrawn: bool) -> None:
    async def scenario() -> None:
        a, b, c = Site("alpha"), Site("beta"), Site("gamma")
        a.backbone.publish(summary("alpha", 4), age_s=0.0 if withdrawn else 6.0)
        if withdrawn:
            a.backbone.withdraw()
        b.backbone.publish(summary("beta"))
        a.backbone.join([b.addr])
        await async_wait_until(lambda: a.sees(b) and b.sees(a) and a.knows("beta"), step_s=0.001)
        c.backbone.join([b.addr])
        await async_wait_until(lambda: c.sees(a, b) and c.knows("beta"), step_s=0.001)
        assert not b.heard_of("alpha") and not c.knows("alpha")
        close(a, b, c)

    asyncio.run(scenario())


def test_goodbye_is_known_on_the_backbone_at_once() -> None:
    async def scenario() -> None:
        sites: dict[int, Site] = {}
        a, b, c = (Site(mesh, sites) for mesh in ("alpha", "beta", "gamma"))
        await meet(a, b, c)
        a.backbone.leave()
        await async_wait_until(lambda: b.sees(c) and c.sees(b), step_s=0.001)
        (gone,) = [e for e in b.effects if isinstance(e, Evicted)]
        assert gone.id == a.id and gone.evidence is Evidence.LEFT
        await asyncio.wait_for(a.backbone.left.wait(), 60)
        heard = b.heard_of("alpha")
        a.backbone.publish(summary("alpha", 9))
        a.backbone.renew(summary("alpha", 9, 2), [b.id])
        a.close()
        b.backbone.publish(summary("beta"))
        await async_wait_until(lambda: c.knows("beta"), step_s=0.001)
        assert b.heard_of("alpha") == heard and not b.knows("alpha")
        close(b, c)

    asyncio.run(scenario())


def test_member_started_anew_replaces_its_former_self_and_is_told_again() -> None:
    async def scenario() -> None:
        a, b = Site("alpha"), Site("beta")
        await meet(a, b)
        a.backbone.publish(summary("alpha", 2))
        await async_wait_until(lambda: b.knows("alpha"), step_s=0.001)
        addr, identity, place = b.addr, b.identity, b.place
        b.backbone.close()  # no goodbye
        again = Site("beta", place=place, identity=identity, incarnation=2)
        again.backbone.join([a.addr])
        await async_wait_until(lambda: again.knows("alpha", 2, 1), step_s=0.001)
        row = a.backbone.members[identity.id]
        assert (row.record.incarnation, row.state, again.addr) == (2, State.ALIVE, addr)
        assert len([e for e in a.effects if isinstance(e, Joined)]) == 1
        close(a, again)

    asyncio.run(scenario())


def test_member_whose_incarnation_was_lost_takes_a_higher_one_and_persists_it() -> None:
    async def scenario() -> None:
        a, b = Site("alpha"), Site("beta", incarnation=5)
        await meet(a, b)
        b.backbone.leave()
        await async_wait_until(lambda: not a.backbone.members, step_s=0.001)
        b.backbone.close()
        again = Site("beta", place=b.place, identity=b.identity, incarnation=1)
        again.backbone.join([a.addr])
        await async_wait_until(lambda: again.sees(a) and a.sees(again), step_s=0.001)
        assert again.persisted == [6]
        close(a, again)

    asyncio.run(scenario())


def test_backbone_stopped_and_started_leaves_the_mesh_pool_alone() -> None:
    async def scenario() -> None:
        a, b = Site("alpha"), Site("alpha")
        pools = [mesh_pool(site.place, "alpha", b"m" * 32) for site in (a, b)]
        join(pools[1], a.addr)
        await meet(a, b)
        await async_wait_until(lambda: bool(pools[0].swim.members and pools[1].swim.members), step_s=0.001)
        b.backbone.leave()
        b.backbone.close()
        version = pools[1].swim.local.record.version
        pools[1].swim.update_self(time.monotonic(), cordoned=True)
        pools[1].flush()
        await async_wait_until(
            lambda: pools[0].swim.members[pools[1].swim.local.id].record.version > version, step_s=0.001
        )
        await async_wait_until(lambda: not a.backbone.members, step_s=0.001)
        again = Site("alpha", place=b.place, identity=b.identity, incarnation=2)
        again.backbone.join([a.addr])
        await async_wait_until(lambda: a.sees(again) and again.sees(a), step_s=0.001)
        assert not b.place.port.counters["forged"]
        for pool in pools:
            pool.close()
        close(a, again)

    asyncio.run(scenario())


def test_member_with_another_key_is_never_met() -> None:
    async def scenario() -> None:
        a, b, stranger = Site("alpha"), Site("beta"), Site("gamma", key=b"x" * 32)
        stranger.backbone.join([a.addr])
        await meet(a, b)
        await async_wait_until(lambda: a.place.port.counters["unknown_key"] > 0, step_s=0.001)
        assert a.sees(b) and not stranger.backbone.members
        close(a, b, stranger)

    asyncio.run(scenario())


def test_process_that_vanished_is_found_by_its_closed_link() -> None:
    async def scenario() -> None:
        sites: dict[int, Site] = {}
        a, b, c = (Site(mesh, sites) for mesh in ("alpha", "beta", "gamma"))
        await meet(a, b, c)
        await async_wait_until(lambda: all(s.backbone.members[c.id].addr for s in (a, b)), step_s=0.001)
        c.close()
        a.backbone.link_closed(c.id)
        await async_wait_until(lambda: a.backbone.members[c.id].state is State.DEAD, step_s=0.001)
        assert a.backbone.members[c.id].evidence is Evidence.EXITED
        close(a, b)

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "topic, subject, body",
    [
        (SUMMARY_TOPIC, "alpha", b"nonsense"),
        (SUMMARY_TOPIC, "beta", pack_summary(summary("alpha"))),
        (SUMMARY_TOPIC, "alpha", pack_summary(SignedSummary(b"\x90", bytes(64)))),
        (LEASE_TOPIC, "alpha", pack_summary(summary("alpha"))),
    ],
)
def test_note_that_is_no_summary_of_its_mesh_is_dropped(topic: int, subject: str, body: bytes) -> None:
    async def scenario() -> None:
        a, b = Site("alpha"), Site("beta")
        await meet(a, b)
        a.backbone.swim.send_note([b.id], topic, subject, body, time.monotonic())
        a.backbone.publish(summary("alpha", 2))
        await async_wait_until(lambda: b.knows("alpha", 2, 1), step_s=0.001)
        assert b.backbone.counters["bad_summary"] == (topic == SUMMARY_TOPIC)
        assert all(epoch == 2 for _, epoch, *_ in b.heard)
        close(a, b)

    asyncio.run(scenario())


def test_publishing_what_is_no_summary_is_refused_and_tells_nobody() -> None:
    async def scenario() -> None:
        a = Site("alpha")
        with pytest.raises(RemoteError):
            a.backbone.publish(SignedSummary(b"\x90", bytes(64)))
        with pytest.raises(RemoteError):
            a.backbone.renew(SignedSummary(b"", bytes(64)), [])
        close(a)

    asyncio.run(scenario())


def test_push_pull_carries_no_more_than_one_answer_holds() -> None:
    async def scenario() -> None:
        a = Site("alpha")
        lines = [("127.0.0.1", 1)] * 8
        for n in range(300):
            a.held[f"m{n}"] = summary("alpha", n, addrs=lines, publisher_name="n" * 120), time.monotonic()
        b = Site("beta")
        await meet(a, b)
        request = a.backbone.push_pull_request()
        assert 30_000 < len(request) < 100_000
        assert b.backbone.push_pull_response(request, a.id) != b"\x90"
        assert len(b.heard) > 100
        close(a, b)

    asyncio.run(scenario())


def test_update_of_oneself_is_seen_by_the_others() -> None:
    async def scenario() -> None:
        a, b = Site("alpha"), Site("beta", identity=Identity.generate())
        await meet(a, b)
        b.backbone.update_self(state=State.UPDATING, deadline_ms=120_000)
        await async_wait_until(lambda: a.backbone.members[b.id].state is State.UPDATING, step_s=0.001)
        close(a, b)

    asyncio.run(scenario())


def test_summary_of_another_mesh_told_to_one_member_comes_with_its_age_and_goes_no_further() -> None:
    async def scenario() -> None:
        a, b, c = (Site(mesh) for mesh in ("alpha", "beta", "gamma"))
        await meet(a, b, c)
        a.backbone.send_summary(b.id, summary("beta", 7), age_s=4.0)
        await async_wait_until(lambda: b.knows("beta", 7, 1), step_s=0.001)
        assert b.heard[0][3] >= 4.0 and b.heard[0][4] == a.addr
        b.backbone.publish(summary("beta", 8))
        await async_wait_until(lambda: c.knows("beta", 8, 1), step_s=0.001)
        assert [epoch for _, epoch, *_ in c.heard if epoch != 8] == []
        close(a, b, c)

    asyncio.run(scenario())
