"""Directory of the other meshes and their nodes, as reported by their publishers."""

from discovery.directory.directory import Directory
from discovery.directory.directory_events import (
    Dropped,
    Event,
    Expired,
    ImpostorSeen,
    MeshSeen,
    Pinned,
    PublisherBehind,
    PublisherChanged,
    Revived,
    RowsChanged,
)
from discovery.directory.mesh_entry import DirectoryConfig, Impostor, MeshEntry, is_material_change
from discovery.directory.node_entry import (
    ENTRIES_PER_CALL,
    NodeEntry,
    RemoteNode,
    decode_entries,
    encode_entries,
    to_node_entry,
    to_remote_node,
)

__all__ = [
    "ENTRIES_PER_CALL",
    "Directory",
    "DirectoryConfig",
    "Dropped",
    "Event",
    "Expired",
    "Impostor",
    "ImpostorSeen",
    "MeshEntry",
    "MeshSeen",
    "NodeEntry",
    "Pinned",
    "PublisherBehind",
    "PublisherChanged",
    "RemoteNode",
    "Revived",
    "RowsChanged",
    "decode_entries",
    "encode_entries",
    "is_material_change",
    "to_node_entry",
    "to_remote_node",
]
