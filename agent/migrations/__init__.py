"""Converts the data that earlier releases stored, so that all other code reads only today's formats.

`migrate` converts the files of a folder when it is opened. Signed records can't be rewritten, so `upgrade` converts
each one in memory when it is decoded. The readers of two files call `host_state` and `package_refresh` in the same
way. `copied_cleanup` and `agent.node.access_import` run in the agent, because they need the admin chain.

No marker says that a folder is up to date, because the previous release may write to it again after a rollback. Each
step recognises old data by its content, and writes only what the previous release can read.
"""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from agent.migrations import journal_facts, pinned_hosts, records
from agent.migrations.rewrite import MALFORMED
from discovery.error_log import log_and_continue, log_and_ignore

logger = logging.getLogger(__name__)

FOLDER_STEPS: tuple[Callable[[Path], None], ...] = (
    journal_facts.mark_missing_inventory,
    journal_facts.add_times,
    pinned_hosts.add_known_hosts,
)
"""Each step converts its own files in one atomic write, and does nothing in a folder without them."""

RECORD_STEPS: dict[str, Callable[[dict[str, Any]], None]] = {
    "alerts": records.upgrade_alerts,
    "admin.op": records.pin_meaning,
    "control.result": records.add_exit_status,
    "job.step": records.add_turn_time,
    "node.loads": records.add_coverage_masks,
}
"""The step for each kind of record. A step changes the decoded body in place, and leaves a current body as it is."""


class DecodedRecord(Protocol):
    @property
    def kind(self) -> str: ...

    @property
    def body(self) -> dict[str, Any] | None: ...


def migrate(folder: Path) -> None:
    """Converts the old files in a configuration folder, or in a node's state folder that the caller has locked.

    Never raises. A step that fails, as on a full disk, changes nothing and runs again at the next call.
    """
    for step in FOLDER_STEPS:
        with log_and_continue(logger, f"migrating {folder.name}"):
            step(folder)


def upgrade(record: DecodedRecord) -> None:
    """Converts the body of a decoded record from an older release's format. The signed bytes and their hash don't change."""
    step = RECORD_STEPS.get(record.kind)
    if step is not None and record.body is not None:
        # Any member can write any body. The reader of the record rejects a malformed one.
        with log_and_ignore(logger, "upgrading a record", *MALFORMED):
            step(record.body)
