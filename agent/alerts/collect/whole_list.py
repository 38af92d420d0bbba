"""The unfiltered rows of a list, which show whether an object has recovered or was removed. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from agent.alerts.collect.view_row import ViewRow


class WholeList(NamedTuple):
    """All rows of a view, including healthy and ignored objects. `unsure` names nodes whose rows may be incomplete."""

    rows: Iterable[ViewRow] = ()
    unsure: Collection[str] = ()
    is_incomplete: bool = False
    """True if a queried node didn't respond, so any row may be missing."""
    unread_mounts: Collection[tuple[str, str]] = ()
    """(node, mount point) of each file system that couldn't be read. The node's other rows are complete."""
