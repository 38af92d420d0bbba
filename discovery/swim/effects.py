"""Effects: the requests and events that the engine gives its caller, to be carried out in order."""

from __future__ import annotations

import msgspec

from discovery.lifecycle import Evidence, State
from discovery.member import Addr, Member


class Send(msgspec.Struct, frozen=True):
    """Seal `body` and send it as one datagram."""

    addr: Addr
    body: bytes


class Connect(msgspec.Struct, frozen=True):
    """Open a new TCP connection to each address. Report each result by `connect_result`, with this incarnation."""

    node: int
    incarnation: int
    addrs: tuple[Addr, ...]


class Sentinels(msgspec.Struct, frozen=True):
    """Keep SSH links to exactly these members, which follow this node in id order.

    A link that closes reveals an exited process at once.
    """

    nodes: tuple[int, ...]


class PushPull(msgspec.Struct, frozen=True):
    """Exchange state with this member over an SSH link.

    Call `push_pull_request` here, `push_pull_response` on the member, and then `push_pull_merge` here.
    """

    node: int


class SendOverLink(msgspec.Struct, frozen=True):
    """Send `body` to this member over a link, because datagrams get lost; report a response by `link_responded`.

    With `dial`, open a link if there is none.
    """

    node: int
    body: bytes
    dial: bool


class SshHello(msgspec.Struct, frozen=True):
    """Send a join request over SSH, because `addr` didn't respond by UDP.

    The peer passes `body` to `respond_to_ssh_hello`. Pass its response to `merge_ssh_hello_response`.
    """

    addr: Addr
    body: bytes


class PersistIncarnation(msgspec.Struct, frozen=True):
    """Store this incarnation for the next start. Later effects don't wait for the disk."""

    incarnation: int


class LeaveDone(msgspec.Struct, frozen=True):
    """The leave is complete: enough members have acknowledged the goodbye, or the time for that is over.

    The process may exit.
    """


class Synced(msgspec.Struct, frozen=True):
    """The initial state sync is complete, so this node has the member list."""


class Joined(msgspec.Struct, frozen=True):
    """A new member was added to the member table."""

    member: Member


class Changed(msgspec.Struct, frozen=True):
    """A member changed: its state (`old` ≠ `new`), or only its record or suspicion.

    `member` is the live row and may change later; `old`, `new` and `incarnation` are values of this moment. `evidence`
    and `by` (ids) are set if `new` is Dead.
    """

    member: Member
    old: State
    new: State
    evidence: Evidence | None = None
    by: tuple[int, ...] = ()
    incarnation: int = 0


class Evicted(msgspec.Struct, frozen=True):
    """A member was removed from the member table: as soon as it left, or some time after it was declared dead."""

    id: int
    name: str
    kind: str
    mesh: str
    evidence: Evidence
    incarnation: int
    by: tuple[int, ...] = ()


class Counted(msgspec.Struct, frozen=True):
    """An input was refused or dropped. `code` is the reason, and also the key in `Swim.counters`."""

    code: str
    sender: int | None = None
    addr: Addr | None = None


Effect = (
    Send
    | Connect
    | Sentinels
    | PushPull
    | SendOverLink
    | SshHello
    | PersistIncarnation
    | LeaveDone
    | Synced
    | Joined
    | Changed
    | Evicted
    | Counted
)
