"""The RPC methods and messages with which members exchange their inventories."""

from typing import Annotated, cast

import msgspec
from msgspec import Meta

from agent.mesh.inventory.inventory_entry import EntryVersion, KnownNode, SignedHostCard
from discovery.lifecycle import State
from discovery.rpc import Empty, Method

ENTRIES_PER_CALL = 100
"""Maximum number of inventory entries per call. Verifying their signatures takes about 20 ms."""
KNOWN_MAX = 20_000

type Age = Annotated[int, Meta(ge=0, le=2**48)]


class Greeting(msgspec.Struct, array_like=True):
    """A node's signed facts about its host, and the age of those facts."""

    card: SignedHostCard
    age_ms: Age


class InventoryMessage(msgspec.Struct, array_like=True):
    """A batch of inventory entries, each with the age of its host facts. `now_ms` is the sender's wall clock."""

    now_ms: int
    entries: Annotated[list[tuple[KnownNode, Age | None]], Meta(max_length=ENTRIES_PER_CALL)] = []
    have: Annotated[list[tuple[int, EntryVersion]], Meta(max_length=KNOWN_MAX)] | None = None
    """(node id, version) of each entry that the sender has. If set, it requests the missing and newer entries."""


InventoryResponse = InventoryMessage | Empty
"""The entries that the caller lacks, or `Empty` if the request didn't set `have`."""
StateAges = Annotated[list[tuple[int, State, Age]], Meta(max_length=KNOWN_MAX)]
"""Node ids, their states, and the milliseconds since each state began."""

MACHINE = Method("machine", Greeting, Greeting)
"""Exchanges the signed host facts of two members."""
INVENTORY = Method("inventory", InventoryMessage, cast("type[InventoryResponse]", InventoryResponse))
"""Merges a member's entries, and returns those that the member lacks."""
AGES = Method("ages", Empty, StateAges)
"""Returns the time since each known node entered its state."""
