"""The backbone on NATS servers that die, hang, want a login or lack what is needed; and without the library."""

import asyncio
import contextlib
import json
import socket
import sys
from pathlib import Path

import pytest

from discovery.backbone.buckets import ServerAddress, parse_servers
from discovery.backbone.nats_backbone import LEASE_TTL_S
from discovery.errors import LocalError
from tests.agent.mesh.network.probe.test_tls import ROOT, WEB, server_with
from tests.discovery.backbone.nats_nodes import Node, nodes, raw, summary
from tests.nats_server import NatsServer, nats_cluster
from tests.waiting import async_wait_until

# Servers that come and go


@pytest.mark.real_time
def test_killed_server_is_reported_and_works_again_after_empty_restart(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async def run() -> None:
        with NatsServer(tmp_path) as server:
            node, other = Node(server.url, "alpha"), Node(server.url, "beta", 2)
            async with nodes(node, other):
                assert await node.backbone.hold(1)
                server.kill()
                await async_wait_until(lambda: node.told_up is False)
                assert "connection" in node.statuses[-1][1] and node.statuses[-1][1].startswith(server.url)
                for call in (
                    node.backbone.hold(1),
                    node.backbone.publish(summary("x"), True),
                    node.backbone.release(),
                ):
                    assert not await call

                server.empty()
                server.start()
                await async_wait_until(lambda: bool(node.told_up and other.told_up))
                assert await node.backbone.hold(1)
                assert await other.backbone.publish(summary("again"))
                await async_wait_until(lambda: node.has_heard("again"))

    asyncio.run(run())
    assert capfd.readouterr().err == ""


@pytest.mark.real_time
def test_hanging_server_is_reported_and_does_not_keep_a_node_from_closing(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async def run() -> None:
        with NatsServer(tmp_path) as server:
            node, leaver = Node(server.url, "alpha"), Node(server.url, "beta", 2)
            async with nodes(node):
                async with nodes(leaver):
                    server.pause()
                    calls = node.backbone.hold(1), node.backbone.publish(summary("x"), True)
                    assert await asyncio.gather(*calls) == [False, False]
                    await async_wait_until(lambda: node.told_up is False and leaver.told_up is False)
                server.resume()
                await async_wait_until(lambda: bool(node.told_up))
                assert await node.backbone.hold(1)

    asyncio.run(run())
    assert capfd.readouterr().err == ""


@pytest.mark.real_time
def test_bucket_removed_under_it_is_made_anew(tmp_path: Path) -> None:
    async def run() -> None:
        with NatsServer(tmp_path) as server:
            node = Node(server.url, "alpha")
            async with nodes(node):
                assert await node.backbone.hold(1)
                async with raw(server) as operator:
                    for bucket in ("qd-leases", "qd-summaries"):
                        await operator.request(f"$JS.API.STREAM.DELETE.KV_{bucket}", b"", timeout=60)
                await async_wait_until(lambda: node.backbone.hold(1), step_s=0.02)
                await async_wait_until(lambda: node.backbone.publish(summary("x")), step_s=0.02)

    asyncio.run(run())


@pytest.mark.real_time
def test_bucket_made_by_somebody_else_gets_its_ttl(tmp_path: Path) -> None:
    async def run() -> None:
        with NatsServer(tmp_path) as server:
            node = Node(server.url, "alpha")
            async with raw(server) as operator:
                stream = {"name": "KV_qd-leases", "subjects": ["$KV.qd-leases.>"], "max_msgs_per_subject": 1}
                await operator.request(
                    "$JS.API.STREAM.CREATE.KV_qd-leases", json.dumps(stream).encode(), timeout=60
                )
                async with nodes(node):
                    answer = await operator.request("$JS.API.STREAM.INFO.KV_qd-leases", b"", timeout=60)
                    assert json.loads(answer.data)["config"]["max_age"] == LEASE_TTL_S * 10**9

    asyncio.run(run())


@pytest.mark.real_time
def test_server_without_jetstream_is_told_with_what_to_do(tmp_path: Path) -> None:
    async def run() -> None:
        with NatsServer(tmp_path, jetstream=False) as server:
            node, other = Node(server.url, "alpha"), Node(server.url, "beta", 2)
            await node.backbone.start()
            await other.backbone.start()
            await async_wait_until(lambda: bool(node.statuses and other.statuses))
            expected = (False, f"{server.url}: JetStream is off; start nats-server with -js")
            assert node.statuses[0][:2] == expected
            assert not await node.backbone.hold(1)
            # Whoever is connected hears of each other all the same.
            assert await node.backbone.publish(summary("by subject"))
            await async_wait_until(lambda: other.has_heard("by subject"))
            await node.backbone.close()
            await other.backbone.close()

    asyncio.run(run())


@pytest.mark.real_time
def test_cluster_goes_on_when_the_connected_server_dies(tmp_path: Path) -> None:
    async def run() -> None:
        with nats_cluster(tmp_path) as servers:
            scout = Node(servers[0].url, "gamma", 3)
            async with nodes(scout):
                leaders = {servers[0].leader_of(bucket) for bucket in ("qd-leases", "qd-summaries")}
            spare = next(server for server in servers if server.name not in leaders)
            rest = ",".join(server.addr for server in servers if server is not spare)

            # `node` is given one address, and learns of the others from the cluster.
            node, other = Node(spare.url, "alpha"), Node(f"nats://{spare.addr},{rest}", "beta", 2)
            async with nodes(node, other):
                assert node.backbone.server == other.backbone.server == spare.url
                assert await node.backbone.hold(1)
                spare.kill()
                await async_wait_until(lambda: node.backbone.hold(1), step_s=0.02)
                await async_wait_until(lambda: node.backbone.publish(summary("after")), step_s=0.02)
                await async_wait_until(lambda: other.has_heard("after"))
                assert node.backbone.server not in (None, spare.url)

    asyncio.run(run())


@pytest.mark.real_time
def test_cluster_goes_on_when_the_leader_of_the_buckets_dies(tmp_path: Path) -> None:
    async def run() -> None:
        with nats_cluster(tmp_path) as servers:
            url = "nats://" + ",".join(server.addr for server in servers)
            node, other = Node(url, "alpha"), Node(url, "beta", 2)
            async with nodes(node, other):
                assert await node.backbone.hold(1)
                next(s for s in servers if s.name == servers[0].leader_of("qd-leases")).kill()
                # Until a new leader is elected, 4 to 9 s on nats-server 2.9, summaries go by the subject.
                await async_wait_until(lambda: node.backbone.publish(summary("meanwhile"), True), step_s=0.2)
                await async_wait_until(lambda: other.has_heard("meanwhile"))
                await async_wait_until(lambda: node.backbone.hold(2), step_s=0.1)
                await async_wait_until(lambda: node.backbone.publish(summary("after")), step_s=0.1)
                await async_wait_until(lambda: other.has_heard("after"))
                await async_wait_until(lambda: other.backbone.up)

    asyncio.run(run())


# Who we are to a server


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("config", "login"),
    [
        ('authorization { user: "qd", password: "p@ss:w0rd" }', "qd:p%40ss%3Aw0rd@"),
        ('authorization { token: "s3cret" }', "s3cret@"),
    ],
    ids=["password", "token"],
)
def test_login_in_the_address_is_used_and_never_shown(
    tmp_path: Path, config: str, login: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("discovery.backbone.jetstream.CONNECT_S", 60.0)

    async def run() -> None:
        with NatsServer(tmp_path, config=config) as server:
            right = Node(f"nats://{login}{server.addr}", "alpha")
            wrong = Node(f"nats://who:knows@{server.addr}", "beta", 2)
            await wrong.backbone.start()
            async with nodes(right):
                assert right.statuses[0][:2] == (True, server.url) and right.backbone.server == server.url
                await async_wait_until(lambda: bool(wrong.statuses))
                up, reason, _ = wrong.statuses[0]
                assert not up and reason.startswith(f"{server.url}: login refused") and "knows" not in reason
                await wrong.backbone.close()

    asyncio.run(run())


def test_password_is_not_told_to_a_server_without_tls_when_tls_is_asked_for() -> None:
    async def run() -> None:
        printed = bytearray()

        async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b'INFO {"server_id":"x","version":"2.9.10","max_payload":1048576}\r\n')
            with contextlib.suppress(ConnectionError):
                printed.extend(await reader.read())
            writer.close()

        impostor = await asyncio.start_server(greet, "127.0.0.1", 0)
        port = impostor.sockets[0].getsockname()[1]
        node = Node(f"tls://qd:password@127.0.0.1:{port}", "alpha")
        await node.backbone.start()
        await async_wait_until(lambda: bool(node.statuses))
        assert node.statuses[0][0] is False and "doesn't offer TLS" in node.statuses[0][1]
        await node.backbone.close()
        impostor.close()
        assert b"password" not in printed

    asyncio.run(run())


@pytest.mark.real_time
def test_tls_is_used_when_the_certificate_is_trusted_and_refused_otherwise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server_with(tmp_path, WEB)
    cert = key = tmp_path / "server.pem"
    (authority := tmp_path / "ca.pem").write_bytes(ROOT.pem)
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.setattr("discovery.backbone.jetstream.CONNECT_S", 60.0)

    async def run() -> None:
        with NatsServer(tmp_path, config=f'tls {{ cert_file: "{cert}", key_file: "{key}" }}') as server:
            url = f"tls://localhost:{server.port}"
            stranger = Node(url, "beta", 2)
            await stranger.backbone.start()
            await async_wait_until(lambda: bool(stranger.statuses))
            await stranger.backbone.close()
            assert stranger.statuses[0][0] is False and "not trusted" in stranger.statuses[0][1]
            monkeypatch.setenv("SSL_CERT_FILE", str(authority))
            node = Node(url, "alpha")
            async with nodes(node):
                assert await node.backbone.hold(1)

    asyncio.run(run())


# Addresses and the library


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("nats://a", [ServerAddress(("a", 4222))]),
        ("nats://a:1/", [ServerAddress(("a", 1))]),
        ("nats://a:1,b:2,[::1]:3", [ServerAddress(("a", 1)), ServerAddress(("b", 2)), ServerAddress(("::1", 3))]),
        ("nats://a:1,nats://b:2", [ServerAddress(("a", 1)), ServerAddress(("b", 2))]),
        ("tls://a", [ServerAddress(("a", 4222), tls=True)]),
        ("nats://u:p%40@a,b", [ServerAddress((host, 4222), user="u", password="p@") for host in "ab"]),
        ("nats://t@a", [ServerAddress(("a", 4222), token="t")]),
    ],
)  # fmt: skip
def test_address_gives_its_servers_in_order(url: str, expected: list[ServerAddress]) -> None:
    assert parse_servers(url) == expected


@pytest.mark.parametrize(
    "url",
    [
        *(
            "a:1",
            "http://a",
            "nats://",
            "nats://a:",
            "nats://a:0",
            "nats://a:70000",
            "nats://a:x",
            "nats://a,,b",
        ),
        *("nats://secret@", "nats://secret@a/path", "nats://secret:secret@:4222", "tls://a,nats://b"),
    ],
)
def test_address_that_makes_no_sense_is_refused_in_one_line_without_its_login(url: str) -> None:
    with pytest.raises(LocalError) as refused:
        Node(url, "alpha")
    assert "secret" not in str(refused.value) and "\n" not in str(refused.value)


def test_missing_library_is_reported_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "discovery.backbone.jetstream", raising=False)
    for name in [name for name in sys.modules if name == "nats" or name.startswith("nats.")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "nats", None)
    with pytest.raises(LocalError) as refused:
        Node("nats://user:secret@127.0.0.1:4222", "alpha")
    assert str(refused.value) == (
        "backbone nats://127.0.0.1:4222: needs nats-py; run `uv tool install --reinstall '.[nats]'` in your clone of the "
        "repository, and deploy the hosts again"
    )


def test_missing_server_is_reported_with_its_address() -> None:
    async def run() -> None:
        with socket.socket() as sock:
            sock.bind(("127.0.0.1", 0))
            node = Node(f"nats://127.0.0.1:{sock.getsockname()[1]},127.0.0.1:1", "alpha")
            await node.backbone.start()
            await async_wait_until(lambda: bool(node.statuses))
            up, reason, _ = node.statuses[0]
            assert not up and "connection refused" in reason and "1 more" in reason
            await node.backbone.close()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(run())
