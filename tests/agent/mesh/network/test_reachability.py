"""The check of `qd doctor` on the way to other members: what is blocked, and to which members."""

import asyncio
import socket

import pytest

from agent.mesh.network.reachability import Path, accepts_tcp, summarize_paths

WELL = [Path("web1"), Path("web2")]
CLOSED = [Path(f"web{number}", tcp=False) for number in (1, 2, 3)]


@pytest.mark.parametrize(
    ("paths", "lost", "ok", "printed"),
    [
        ([], [], True, "no other nodes visible"),
        ([*WELL, Path("web3")], [], True, "3 reached by UDP and TCP"),
        ([*WELL, CLOSED[2]], [], None, "TCP can't reach web3: open their TCP and UDP ports"),
        (CLOSED, [], False, "TCP can't reach any of 3 others"),
        (WELL, ["web1", "web2"], False, "UDP can't reach any of 2 others"),
        (WELL, ["web2"], None, "UDP can't reach web2"),
        ([Path("web3", tcp_back=False)], [], None, "web3 can't connect to db by TCP"),
        ([*WELL, Path("web3", drops_large=True)], [], False, "large packets get lost between db and web3,"),
        ([*WELL, Path("web3", across_nat=True)], [], True, "2 reached by UDP and TCP; web3 behind NAT"),
        (
            [*WELL, Path("web3", across_nat=True, tcp=False)],
            [],
            None,
            "no node has a link to web3, behind NAT",
        ),
    ],
)
def test_verdict_names_the_fault_and_the_members(
    paths: list[Path], lost: list[str], ok: bool | None, printed: str
) -> None:
    check = summarize_paths("db", paths, lost, len(paths))
    assert check["ok"] is ok and printed in check["text"]
    assert "NAT" not in printed or "firewall" not in check["text"]


def test_one_open_port_among_the_addresses_is_enough() -> None:
    with socket.socket() as taken, socket.socket() as closed:
        taken.bind(("127.0.0.1", 0))
        closed.bind(("127.0.0.1", 0))
        taken.listen()
        assert asyncio.run(accepts_tcp([closed.getsockname(), taken.getsockname()]))
        assert not asyncio.run(accepts_tcp([closed.getsockname()])) and not asyncio.run(accepts_tcp([]))
