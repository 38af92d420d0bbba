"""Where a newcomer looks for the mesh when the node that invited it is away."""

from types import SimpleNamespace
from typing import Any

import pytest

from agent.mesh.admission.join_bundle import JoinBundles
from discovery.lifecycle import State
from discovery.member import Addr, Member, placeholder_member

HERE, OUTSIDE = ("127.0.0.1", 7420), ("10.0.0.1", 7420)


def member(number: int, *addrs: Addr, state: State = State.ALIVE) -> Member:
    found = placeholder_member(bytes([number]) * 32, "lab", f"web{number}", "compute", list(addrs), b"")
    found.state = state
    return found


@pytest.mark.parametrize(
    ("mine", "reported"),
    [
        ([OUTSIDE, HERE], [OUTSIDE, ("10.0.0.2", 7420)]),
        ([HERE], [HERE, ("127.0.0.1", 7422), ("127.0.0.1", 7423)]),
    ],
    ids=["on a network", "on its own host alone"],
)
def test_newcomer_is_told_one_address_of_each_present_member(mine: list[Addr], reported: list[Addr]) -> None:
    members = [
        member(2, ("127.0.0.1", 7422), ("10.0.0.2", 7420), ("10.0.0.22", 7420)),
        member(3, ("127.0.0.1", 7423)),
        member(4, ("10.0.0.4", 7420), state=State.DEAD),
    ]
    swim: Any = SimpleNamespace(members={one.id: one for one in members})
    nothing: Any = None
    assert JoinBundles(nothing, swim, nothing, lambda: mine, nothing).seeds() == reported
