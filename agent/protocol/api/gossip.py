"""RPC methods by which nodes exchange gossip and keys, and test the network paths between them.

They are used within a mesh, and on the backbone, which connects different meshes.
"""

from typing import Literal, NotRequired, TypedDict

from discovery.rpc import Empty, Method


class GossipMessage(TypedDict):
    body: bytes
    """Encoded by `discovery.wire`."""


type NoteName = Literal["access", "ring", "chains", "data", "hosts", "meshes", "clock"]


class PushPullRequest(GossipMessage, total=False):
    """A gossip state exchange: the sender's member table, plus state summaries such as the checksums of its chains.

    The summaries are untyped here, and each is validated by the component that reads it. That way an invalid summary
    can't stop the exchange of the member tables.
    """

    access: object
    ring: object
    chains: object
    data: object
    hosts: object
    meshes: object
    clock: object


class PushPullResponse(PushPullRequest):
    seen_at: NotRequired[str]
    """The IP address from which the request came."""


class KnockRequest(GossipMessage):
    node: bytes
    """The caller's id, as 8 bytes in big-endian order."""


class KeyringMessage(TypedDict, total=False):
    """The request and response with which two members exchange the mesh's keys, so that both have the newest.

    The receiver treats an invalid field as missing instead of failing, so that the sender still gets the current keys.
    """

    note: object
    """Generation and checksum of the sender's key ring."""
    ring: object
    """The packed key ring as bytes, or None if the receiver's ring is at least as new."""


class EchoRequest(TypedDict, total=False):
    dial_back: bool
    """True to test a TCP connection to the caller, in place of a large response."""
    large: bytes
    """Padding that fills more than one packet."""


class EchoResponse(TypedDict, total=False):
    connects: bool | None
    """Result of `dial_back`. None if the caller's port needn't be reachable."""
    large: bytes


GOSSIP = Method("gossip", GossipMessage, Empty)
"""Delivers the body of a datagram that must not get lost, such as a leave message."""
PUSH_PULL = Method("push_pull", PushPullRequest, PushPullResponse)
"""Exchanges the member tables of two members."""
BACKBONE_PUSH_PULL = Method("backbone_push_pull", GossipMessage, GossipMessage)
"""Exchanges the member tables of two nodes on the backbone."""
KNOCK = Method("knock", KnockRequest, GossipMessage)
"""Introduces two nodes to each other over SSH, where datagrams get lost."""
KEYRING = Method("keyring", KeyringMessage, KeyringMessage)
"""Exchanges key rings, so that both members have the newer one."""
ECHO = Method("echo", EchoRequest, EchoResponse)
"""Tests the network path between two members."""
