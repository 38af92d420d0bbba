"""The messages of the stream `directory`."""

from __future__ import annotations

from typing import Annotated, Any, TypedDict

from msgspec import Meta


class PackedSummary(TypedDict, total=False):
    """The signed summary of a mesh with its age; empty if there is none."""

    summary: bytes
    age_ms: Annotated[int, Meta(ge=0)]


class Frame(PackedSummary, total=False):
    """News of one mesh, or of the whole directory."""

    mesh: str
    entries: bytes
    full: bool
    """True if these entries, with those of the frames that follow by `more`, are all that the mesh has."""
    more: bool
    gone: list[tuple[int, str]]
    """Departed nodes, each with the evidence."""
    away: bytes
    seen: bytes
    rows: list[dict[str, Any]]
    """Rows of `qd meshes`."""
    summaries: list[PackedSummary]
    watched: bytes
    """The sender's watched meshes, as `WatchSync` encodes them."""
    whole: bool
    """True once all meshes have been sent."""
