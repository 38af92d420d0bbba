"""Retention: deletes what a node has kept for long enough, where no write of the same kind comes to do it.

docs/files.md has the table of all limits.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from agent.node.parts import Parts
from agent.process.tasks import contained
from agent.programs.supervisor import failed_commands

CLEAN_S = 3600.0


def delete_expired(parts: Parts) -> None:
    """Deletes the old output of commands, the files of former daemons, old copies and downloads, and old jobs."""
    workload, chains = parts.workload, parts.workload.chains
    steps: list[Callable[[], object]] = [
        lambda: failed_commands.delete_old(parts.base.context.place.path),
        workload.jobs.forget_unlisted,
        workload.last_copies.delete_old,
        lambda: workload.data.store.delete_abandoned(time.time()),
    ]
    if not chains.spec_missing:  # else every daemon would seem to have left
        steps += [workload.engine.daemons.delete_former, lambda: workload.snapshots.delete_old(chains.spec)]
    for step in steps:
        # An OSError is no failure: the node's state says what is wrong with its disk.
        with contained("upkeep"), contextlib.suppress(OSError):
            step()
