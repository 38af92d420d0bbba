"""A publisher keeps links to other meshes only from behind NAT, and only a bounded number."""

import msgspec
import pytest

from agent.mesh.federation.publisher_routes import MAX_HELD_LINKS, choose_held_links
from discovery.member import Member, placeholder_member

PRIVATE = "192.168.1.2"
PUBLIC = "198.51.100.2"


def member(number: int, mesh: str, address: str, kind: str = "gateway") -> Member:
    made = placeholder_member(bytes([number]) * 32, mesh, f"host-{number}", kind, [(address, 7420)], b"")
    made.record = msgspec.structs.replace(made.record, tags={"mesh": mesh})
    return made


@pytest.mark.parametrize(
    ("own_address", "peer", "publishes", "is_held"),
    [
        pytest.param(PRIVATE, member(2, "lab", PUBLIC), False, True, id="public gateway"),
        pytest.param(PRIVATE, member(2, "lab", PUBLIC, "compute"), True, True, id="stand-in"),
        pytest.param(PRIVATE, member(2, "lab", PUBLIC, "compute"), False, False, id="former stand-in"),
        pytest.param(PRIVATE, member(2, "lab", PUBLIC, "console"), True, False, id="console"),
        pytest.param(PRIVATE, member(2, "lab", PRIVATE), True, False, id="same LAN"),
        pytest.param(PRIVATE, member(2, "shop", PUBLIC), False, False, id="own mesh"),
        pytest.param(PUBLIC, member(2, "lab", PUBLIC), True, False, id="no NAT"),
    ],
)
def test_link_is_held_only_across_nat(own_address: str, peer: Member, publishes: bool, is_held: bool) -> None:
    publishers = {peer.id} if publishes else set()
    held = choose_held_links(member(1, "shop", own_address).record, [peer], publishers)
    assert (peer.id in held) == is_held


def test_held_links_are_bounded_and_go_to_different_meshes() -> None:
    peers = [member(number, f"site-{number // 4}", PUBLIC) for number in range(4, 60)]
    held = choose_held_links(member(1, "shop", PRIVATE).record, peers, ())
    meshes = {peer.record.mesh for peer in peers if peer.id in held}
    assert len(held) == len(meshes) == MAX_HELD_LINKS
