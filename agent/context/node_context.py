"""The settings and resources that are created when a node starts, and passed to each of its components."""

from pathlib import Path

import msgspec

from agent.chain.journal.journal import Journal
from agent.context.host_settings import HostSettings
from agent.context.node_folder import NodeFolder
from agent.context.node_topics import NodeTopics
from agent.protocol.settings.config import Settings
from agent.system.home import Home, read_identity
from agent.system.network.bind_scope import BindScope
from agent.system.runtime.event_log import EventLog
from discovery.identity import Identity
from discovery.member import Addr


class NodeContext(msgspec.Struct, frozen=True):
    """The identity, settings and shared resources of a running node."""

    settings: Settings
    host_settings: HostSettings
    """The settings after the spec's `[[host]]` entries, which can change while the node runs."""
    home: Home
    folder: NodeFolder
    """The node's state folder, which holds its key, journal and secrets."""
    events: EventLog
    build: str
    """Fingerprint of the running code."""
    start_ms: int
    """Unix time at which this process started. Always greater than that of the node's earlier processes."""
    local_addr: Addr
    """Address at which processes of this host reach the node."""
    topics: NodeTopics
    system_name: str
    """Name and version of the operating system, such as `Debian GNU/Linux 12`."""
    spare_folder: Path | None
    """A memory-backed folder that remote commands use while the state disk is full."""
    awaited_name: str | None
    """The value of `bind` if it matched no interface or name of this host at startup. It may match one later."""
    bind_scope: BindScope | None = None
    """The interface or network that `bind` or `awaited_name` selects. If set, `settings.bind` is 127.0.0.1."""

    @property
    def id(self) -> int:
        return self.folder.identity.id

    @property
    def identity(self) -> Identity:
        return self.folder.identity

    @property
    def name(self) -> str:
        return self.folder.name

    @property
    def mesh(self) -> str:
        return self.settings.mesh

    def mesh_identity(self) -> Identity:
        """Reads the mesh's private key. Raises LocalError if the key file is unusable."""
        return read_identity(self.home.mesh_identity_file(self.mesh), f"identity of mesh {self.mesh}")

    @property
    def journal(self) -> Journal:
        return self.folder.journal
