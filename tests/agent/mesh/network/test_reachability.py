"""The check of `qd doctor` on the way to other members: which protocol is blocked, and to which members."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest

from agent.mesh.network.reachability import accepts_tcp, check_members
from discovery.member import Member, placeholder_member


def member(number: int) -> Member:
    return placeholder_member(bytes([number]) * 32, "lab", f"web{number}", "compute", [], b"")


@pytest.mark.parametrize(
    ("open_", "lost", "ok", "printed"),
    [
        ([1, 2, 3], [], True, "3 reached by UDP and TCP"),
        ([1, 2], [], None, "TCP can't reach web3"),
        ([], [], False, "TCP can't reach any of 3 others"),
        ([1, 2, 3], [1, 2, 3], False, "UDP can't reach any of 3 others"),
        ([1, 2, 3], [2], None, "UDP can't reach web2"),
    ],
)
def test_check_with_blocked_protocol_names_it(
    open_: list[int], lost: list[int], ok: bool | None, printed: str
) -> None:
    async def scenario() -> dict[str, Any]:
        with socket.socket() as taken, socket.socket() as closed:
            taken.bind(("127.0.0.1", 0))
            closed.bind(("127.0.0.1", 0))
            taken.listen()
            addrs = {member(n).id: (taken if n in open_ else closed).getsockname() for n in (1, 2, 3)}
            others = [member(n) for n in (1, 2, 3)]
            lost_ = {member(n).id: 0.0 for n in lost}
            return await check_members(others, lost_, lambda other: accepts_tcp([addrs[other.id]]))

    check = asyncio.run(scenario())
    assert check["ok"] is ok and printed in check["text"]


def test_check_without_members_passes() -> None:
    assert asyncio.run(check_members([], {}, lambda other: accepts_tcp([])))["ok"] is True
