"""Advertised addresses: a change is announced, and a node without a network can't invite."""

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any

import pytest

from agent.context.node_topics import NodeTopics
from agent.mesh.network import advertise as module
from agent.mesh.network.advertise import AdvertisedAddrs
from discovery.errors import Refused
from discovery.member import Addr

LOOPBACK = [("127.0.0.1", 7420)]
OLD, NEW = [("10.0.0.1", 7420)], [("10.0.0.111", 7420)]


class Host:
    """A node with the addresses of its host, as `AdvertisedAddrs` sees it."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, bind: str = "::", advertise: tuple[str, ...] = ()
    ) -> None:
        self.has: list[Addr] = OLD
        self.reported: list[list[Addr]] = []
        self.moved: list[list[Addr]] = []
        self.events: list[str] = []
        monkeypatch.setattr(module, "own_addrs", lambda *_: list(self.has))
        me: Any = SimpleNamespace(
            name="web1",
            settings=SimpleNamespace(bind=bind, advertise=advertise),
            bind_scope=None,
            local_addr=LOOPBACK[0],
            topics=NodeTopics(),
            events=SimpleNamespace(emit=lambda kind, reason: self.events.append(reason)),
        )
        pool: Any = SimpleNamespace(
            swim=SimpleNamespace(
                local=SimpleNamespace(record=SimpleNamespace(addrs=OLD)),
                update_self=lambda now, addrs: self.reported.append(addrs),
            ),
            flush=lambda: None,
        )
        self.where = AdvertisedAddrs(me, pool)
        me.topics.addrs_changed.subscribe(self.moved.append)


def test_new_address_is_announced_once(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch)
    host.has = NEW
    assert host.where.external_addrs() == host.where.refresh() == NEW
    assert host.reported == host.moved == [NEW]
    assert host.events == ["now reachable at 10.0.0.111:7420, no longer at 10.0.0.1:7420"]
    assert host.where.changed.is_set()


def test_address_that_stays_is_not_called_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch)
    for host.has in ([*OLD, *NEW], OLD):
        host.where.refresh()
    assert host.events == [
        "now reachable at 10.0.0.1:7420, 10.0.0.111:7420",
        "now reachable at 10.0.0.1:7420, no longer at 10.0.0.111:7420",
    ]


def test_host_without_network_refuses_invitation_and_keeps_addresses(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    host = Host(monkeypatch)
    host.has = LOOPBACK
    with pytest.raises(Refused, match="web1 has only a loopback address") as caught:
        host.where.external_addrs()
    assert caught.value.code == "no_address"
    assert host.reported == [], "there is nobody to tell, and the old one may come back"


@pytest.mark.parametrize(
    "given", [{"bind": "127.0.0.1"}, {"bind": "::1"}, {"advertise": ("localhost:7420",)}]
)
def test_node_bound_to_loopback_invites_to_loopback(monkeypatch: pytest.MonkeyPatch, given: Any) -> None:
    host = Host(monkeypatch, **given)
    host.has = host.where.addrs = LOOPBACK
    assert host.where.external_addrs() == LOOPBACK


def test_advertised_name_resolving_to_loopback_refuses_invitation(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(monkeypatch, advertise=("web1",))
    host.where.addrs = [("127.0.1.1", 7420)]
    with pytest.raises(Refused, match="only a loopback address"):
        host.where.external_addrs()


def test_advertised_name_with_new_address_is_announced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run() -> None:
        host = Host(monkeypatch, advertise=("home.example",))
        monkeypatch.setattr(module, "NAME_LOOKUP_S", 0.001)
        following = asyncio.create_task(host.where.watch())
        host.has = [("home.example", 7420)]
        await asyncio.sleep(0.02)
        assert host.reported == []
        host.has = NEW
        async with asyncio.timeout(60):
            await host.where.changed.wait()
        assert host.reported == [NEW]
        following.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await following

    asyncio.run(run())
