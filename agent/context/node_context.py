"""Context of a node: the values that stay the same from its start to its end, for all parts of the agent."""

from __future__ import annotations

from pathlib import Path

import msgspec

from agent.chain.journal.journal import Journal
from agent.context.host_settings import HostSettings
from agent.context.node_folder import NodeFolder
from agent.context.node_topics import NodeTopics
from agent.core.settings.config import Settings
from agent.process.event_log import EventLog
from agent.process.home import Home, read_identity
from agent.process.system.bind_scope import BindScope
from discovery.identity import Identity
from discovery.member import Addr


class NodeContext(msgspec.Struct, frozen=True):
    """One node of one mesh, as it was started."""

    settings: Settings
    host_settings: HostSettings
    """The settings after the spec's `[[host]]` entries, which can change while the node runs."""
    home: Home
    place: NodeFolder
    """The node's own folder."""
    events: EventLog
    build: str
    """Fingerprint of the running code."""
    start_ms: int
    """Unix time of this start; later than that of every earlier start."""
    local_addr: Addr
    """Address at which processes of this host reach the node."""
    topics: NodeTopics
    system_name: str
    """Such as `Debian GNU/Linux 12`."""
    spare_folder: Path | None
    """Folder in memory for the commands of a node whose disk is full."""
    awaited_name: str | None
    """The name in `bind`, if it was neither an interface nor a name of this host at the start. It may become either."""
    bind_scope: BindScope | None = None
    """The interface or network of `bind`, or `awaited_name` as an interface. `settings.bind` is 127.0.0.1 then."""

    @property
    def id(self) -> int:
        return self.place.identity.id

    @property
    def identity(self) -> Identity:
        return self.place.identity

    @property
    def name(self) -> str:
        return self.place.name

    @property
    def mesh(self) -> str:
        return self.settings.mesh

    def mesh_identity(self) -> Identity:
        """Reads the mesh's own key from this home; raises LocalError if it can't be used."""
        return read_identity(self.home.mesh_identity_file(self.mesh), f"identity of mesh {self.mesh}")

    @property
    def journal(self) -> Journal:
        return self.place.journal
