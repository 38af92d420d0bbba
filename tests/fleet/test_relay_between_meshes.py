"""An operator who is logged in to one mesh reaches the publisher of another, although they share only the backbone key.

`tests/hosts/test_second_mesh.py` does the same across a NAT router.
"""

import asyncio
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.system.home import Home, read_identity
from discovery.errors import Refused
from discovery.links import SocketStream, dial, splice
from tests.fleet.harness import Agent, Fleet
from tests.nats_server import NatsServer
from tests.raw_rpc import raw, raw_tunnel
from tests.waiting import wait_until
from tui.client.client import Client

pytestmark = pytest.mark.fleet


@pytest.fixture(params=["pool", "nats"])
def backbone_env(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[dict[str, str]]:
    if request.param == "pool":
        yield {}
        return
    with NatsServer(tmp_path) as server:
        yield {"QD_BACKBONE": server.url}


def log_in_through(relay: Agent, target: Agent, key_of: Fleet) -> str:
    """Logs in to `target` inside a tunnel, with the client key of a home. Returns the name of the node that answers."""
    entry = target.fleet.entry(target)
    identity = read_identity(Home.open(key_of.home).client_key_file, "client key")

    async def log_in(client: Client) -> str:
        tunnel = await client.link.tunnel(raw_tunnel("relay"), {"target": entry.id}, 30.0)
        ours, theirs = socket.socketpair()
        copying = asyncio.create_task(splice(tunnel, SocketStream(theirs)))
        try:
            link = await dial(entry.host_port, identity=identity, username="home", expect_pub=None, sock=ours)
            hello = await link.call(raw("hello"), {}, 30.0)
            await link.close()
            return str(hello["name"])
        finally:
            copying.cancel()
            await asyncio.gather(copying, return_exceptions=True)

    return str(relay.fleet.ask(relay, log_in))


def test_any_host_relays_to_the_publisher_only_and_grants_no_rights(
    tmp_path: Path, backbone_env: dict[str, str]
) -> None:
    with Fleet(tmp_path / "lab", **backbone_env) as lab, Fleet(tmp_path / "shop", **backbone_env) as shop:
        lab.init("lab")
        (shop.home / "config").mkdir(parents=True, mode=0o700)
        shutil.copy2(lab.home / "config/backbone.key", shop.home / "config")
        shop.init("shop")
        (gateway,) = lab.boot("lab-1", mesh="lab", kind="gateway")
        flags = () if backbone_env else ("--backbone", lab.addr(gateway))
        (publisher,) = shop.boot("shop-1", mesh="shop", kind="gateway", flags=flags)
        (host,) = lab.boot("lab-2", mesh="lab")
        (hidden,) = shop.boot("shop-2", mesh="shop")

        def sees_only_counts() -> bool:
            row = lab.meshes(host).get("shop")
            return row is not None and row["listed"] is False and row["publisher"]["name"] == "shop-1"

        wait_until(sees_only_counts, "lab sees the counts of shop")
        for relay in (gateway, host):
            assert log_in_through(relay, publisher, key_of=shop) == "shop-1"
            with pytest.raises(Refused) as refused:
                log_in_through(relay, publisher, key_of=lab)
            assert refused.value.code == "login"
            with pytest.raises(Refused) as refused:
                log_in_through(relay, hidden, key_of=shop)
            assert refused.value.code == "unknown"
