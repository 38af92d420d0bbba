"""Effects: the requests and events that the engine gives its caller, to be carried out in order."""

import msgspec

from discovery.lifecycle import Evidence, State
from discovery.member import Addr, Member


class Send(msgspec.Struct, frozen=True):
    """Asks the caller to encrypt `body` and send it to `addr` as one datagram."""

    addr: Addr
    body: bytes


class Connect(msgspec.Struct, frozen=True):
    """Asks the caller to try a new TCP connection to each address, to test whether `node` is still running.

    The caller passes each outcome to `Swim.connect_result`, together with `incarnation`.
    """

    node: int
    incarnation: int
    addrs: tuple[Addr, ...]


class Sentinels(msgspec.Struct, frozen=True):
    """Asks the caller to keep SSH connections to exactly `nodes`, the next members after this node by id.

    If the process of such a member exits, its connection closes, which reveals the failure immediately.
    """

    nodes: tuple[int, ...]


class PushPull(msgspec.Struct, frozen=True):
    """Asks the caller to run a full state exchange (push/pull) with a member over SSH.

    Call `push_pull_request` here, `push_pull_response` on the member, and then `push_pull_merge` here.
    """

    node: int


class SendOverLink(msgspec.Struct, frozen=True):
    """Asks the caller to send `body` to `node` over SSH, because UDP datagrams aren't getting through.

    With `dial`, the caller opens a connection if there is none. It calls `Swim.link_responded` if the node responds.
    """

    node: int
    body: bytes
    dial: bool


class SshHello(msgspec.Struct, frozen=True):
    """Asks the caller to send a join request over SSH, because `addr` didn't respond by UDP.

    The peer passes `body` to `respond_to_ssh_hello`. Pass its response to `merge_ssh_hello_response`.
    """

    addr: Addr
    body: bytes


class PersistIncarnation(msgspec.Struct, frozen=True):
    """Asks the caller to save this node's incarnation number for the next start, without waiting for the disk."""

    incarnation: int


class LeaveDone(msgspec.Struct, frozen=True):
    """Reports that this node has left the gossip pool, so the process may exit.

    Either enough members have acknowledged the leave message, or the wait for them has timed out.
    """


class Synced(msgspec.Struct, frozen=True):
    """The initial state sync is complete, so this node has the member list."""


class Joined(msgspec.Struct, frozen=True):
    """A new member was added to the member table."""

    member: Member


class Changed(msgspec.Struct, frozen=True):
    """Reports a change of a member's state, of its record, or of whether it is suspected to have failed.

    `old` and `new` are equal unless the state changed. They and `incarnation` are snapshots, while `member` is mutable
    and may change later. If `new` is Dead, `evidence` says how the member disappeared, and `by` has the ids of the
    nodes that reported it.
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


type Effect = (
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
