"""Manages this node's tags: the configured tags, plus changes by `qd tag`, which persist across restarts."""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec

from agent.chain.journal.journal import TAGS
from agent.context.node_context import NodeContext
from agent.protocol.ops.message import Op, role_suffices
from agent.protocol.ops.op_args import Tags
from agent.protocol.rights import ADMIN
from agent.spec.spec_file import FleetSpec
from agent.spec.tag_rights import newly_matching_entries
from agent.system.files.disk_threads import write_later
from agent.system.files.small_files import write_file
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.gossip_pool import GossipPool
from discovery.member import MAX_TAGS, tags_excess
from discovery.wording import some_names

logger = logging.getLogger(__name__)

COPY_FILE = "tags.json"
"""A copy of the tag changes. Without them, a host would drop out of the checks and daemons that select it."""
type Change = tuple[str | None, str | None]
"""(configured value, new value) of a tag that `qd tag` changed. None means that the tag is absent."""


def merge_tags(configured: Mapping[str, str], changes: Mapping[str, Change]) -> dict[str, str]:
    """Returns the configured tags with the stored changes applied.

    A change is ignored if the tag's configured value has been edited since the change was made.
    """
    tags = dict(configured)
    for key, (old_value, new_value) in changes.items():
        if configured.get(key) != old_value:
            continue
        if new_value is None:
            tags.pop(key, None)
        else:
            tags[key] = new_value
    return tags


def _stored_changes(context: NodeContext) -> dict[str, Change]:
    """Returns the tag changes that are stored in the journal, after restoring them if the journal was lost."""
    journal = context.journal
    if journal.counters["journal_replaced"] and journal.get(TAGS) is None:
        with log_and_ignore(logger, "restoring the tags", OSError, msgspec.MsgspecError):
            saved = (context.folder.path / COPY_FILE).read_bytes()
            journal.set(TAGS, msgspec.json.decode(saved, type=dict[str, Change]) or None)
    changes: dict[str, Change] = journal.get(TAGS, {}, dict[str, Change])
    return changes


def _save_copy(context: NodeContext, changes: Mapping[str, Change]) -> None:
    path = context.folder.path / COPY_FILE
    write_later(path, partial(write_file, path, msgspec.json.encode(changes), durable=True))


class NodeTags:
    """Applies `qd tag` to the running node.

    `spec` returns the active spec. `on_change` is called after each change, because tags affect daemon placement.
    """

    def __init__(
        self,
        context: NodeContext,
        pool: GossipPool,
        spec: Callable[[], FleetSpec],
        on_change: Callable[[], Any],
    ) -> None:
        self._context = context
        self._pool = pool
        self._spec = spec
        self._on_change = on_change
        self._changing = asyncio.Lock()
        changes = _stored_changes(context)
        if changes:
            _save_copy(context, changes)
        tags = merge_tags(context.settings.tag, changes)
        if tags != pool.swim.local.record.tags:
            pool.swim.update_self(time.monotonic(), tags=tags)  # before the node joins

    def check(self, op: Op) -> None:
        """Raises Refused `role` if a tag change needs the role `admin` and its signer has a lower role.

        The spec selects nodes by their tags. A change needs `admin` if the new tags would bring more programs or
        secrets onto this node.
        """
        if role_suffices(op.signer_role, ADMIN):
            return
        record = self._pool.swim.local.record
        changed = msgspec.structs.replace(record, tags=self._tags_after(op))
        entries = newly_matching_entries(self._spec(), record, changed)
        if entries:
            logger.debug(
                "tag change refused: %d more entries of the spec would select this node", len(entries)
            )
            raise Refused(
                "role",
                f"this tag change needs role admin, because {some_names(entries)} would then run on {record.name}",
            )

    def _tags_after(self, op: Op) -> dict[str, str]:
        args = op.args_as(Tags)
        tags = {**self._pool.swim.local.record.tags, **args.add}
        return {key: value for key, value in tags.items() if key not in args.remove}

    async def change(self, op: Op) -> str | None:
        """Applies and stores the op's tag changes. Returns a message if nothing changed, and otherwise None.

        Raises Refused if the tags would exceed their size limit, or if `check` fails.
        """
        async with self._changing:
            return await self._change(op)

    async def _change(self, op: Op) -> str | None:
        # Two concurrent changes may each pass the first check, and together match a selector.
        self.check(op)
        configured = self._context.settings.tag
        record = self._pool.swim.local.record
        wanted = self._tags_after(op)
        if wanted == record.tags:
            return "nothing changed: the node already has these tags"
        if len(wanted) > MAX_TAGS or tags_excess(msgspec.structs.replace(record, tags=wanted)) > 0:
            raise Refused(
                "too_long", "the node's tags would be too many or too long; remove some with --untag"
            )
        changes = {
            key: (configured.get(key), wanted.get(key))
            for key in sorted({*configured, *wanted})
            if configured.get(key) != wanted.get(key)
        }
        await self._context.journal.set_durably(TAGS, changes or None)
        _save_copy(self._context, changes)
        self._pool.swim.update_self(time.monotonic(), tags=wanted)
        self._pool.flush()
        self._context.topics.own_record_changed.publish()
        self._context.topics.view_changed.publish(())
        self._on_change()
        return None
