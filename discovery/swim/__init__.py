"""Gossip membership without I/O: SWIM with suspicion, Lifeguard and push/pull.

The engine takes packets and timestamps, and returns effects. These terms differ from those of memberlist and Serf:

- record: a node's signed description of itself, like memberlist's alive message.
- accusation: a signed suspect message. The accuser retracts it if the suspect responds.
- refusal: an accusation which states that the suspect's TCP port refused connections.
- hello, goodbye: the join request and the leave message.
- present: neither Dead nor Leaving. The ring is the sorted list of the present members' ids.
- link: an SSH connection between two nodes. It replaces memberlist's TCP fallback.
- sentinels: the next few members in the ring. A node keeps links to them, to detect an exit at once.
- note: a user message that gossip carries for a `Delegate`.
- vitals: the load metrics of a node's host.
"""

from discovery.swim.core import Swim
from discovery.swim.delegate import Delegate
from discovery.swim.effects import (
    Changed,
    Connect,
    Counted,
    Effect,
    Evicted,
    Joined,
    LeaveDone,
    PersistIncarnation,
    PushPull,
    Send,
    SendOverLink,
    Sentinels,
    SshHello,
    Synced,
)
from discovery.swim.precedence import Tombstone
from discovery.swim.swim_config import SwimConfig

__all__ = [
    "Changed",
    "Connect",
    "Counted",
    "Delegate",
    "Effect",
    "Evicted",
    "Joined",
    "LeaveDone",
    "PersistIncarnation",
    "PushPull",
    "Send",
    "SendOverLink",
    "Sentinels",
    "SshHello",
    "Swim",
    "SwimConfig",
    "Synced",
    "Tombstone",
]
