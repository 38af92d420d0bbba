"""Carries the health baseline of a failed turn over to the next job that does the same work. Pure.

A fresh baseline would accept what the failed turn broke, and the job would go on to break the other hosts.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from agent.chain.admin.admin_state import Job
from agent.jobs.gate_conditions import SeenService
from agent.jobs.turn_state import TurnState

logger = logging.getLogger(__name__)


def find_failed_turn(job_id: str, jobs: Mapping[str, Job], turns: Sequence[TurnState]) -> TurnState | None:
    """Returns this host's last turn that did the same work as a job, if that turn didn't succeed. All patch jobs do
    the same work. `turns` is ordered oldest first."""
    args = jobs[job_id].args
    for turn in reversed(turns):
        # A turn without a baseline was skipped or refused before it could change or test the host.
        if turn.job == job_id or turn.job not in jobs or turn.services is None:
            continue
        earlier = jobs[turn.job].args
        if (earlier.verb, earlier.argv) == (args.verb, args.argv):
            return None if turn.stage == "done" else replace(turn, failed_turn=None)
    return None


def add_failed_baseline(state: TurnState, failed: TurnState, seen: Sequence[SeenService]) -> None:
    """Adds the requirements of the `failed` turn to the fresh baseline in `state`, except for the services that were
    removed, disabled or ignored since. The gate itself skips removed checks and support units."""
    for service in seen:
        if service.is_ignored or _was_given_up(service, failed):
            continue
        if service.kind != "daemon":
            _add_service(state, failed, service.key)
        elif service.enabled and service.name in failed.daemons:
            # The number of copies on other hosts may have changed on purpose.
            state.daemons.setdefault(service.name, 0)
        if service.kind == "container" and service.name in failed.namespace_owners:
            # The fresh baseline omits a container that the failed turn has cut off from its namespace.
            owner = failed.namespace_owners[service.name]
            if any(other.name == owner and service.name in other.dependents for other in seen):
                state.namespace_owners.setdefault(service.name, owner)
    state.checks = sorted({*state.checks, *failed.checks})
    state.commands = sorted({*state.commands, *failed.commands})
    state.support_units = sorted({*state.support_units, *failed.support_units})


def _was_given_up(service: SeenService, failed: TurnState) -> bool:
    """Returns True for a service that was disabled since the failed turn, or that is stopped and never was enabled."""
    if service.enabled or service.state == "running":
        return False
    # A unit stays `failed` when it is disabled, so that state only counts for a unit that never was enabled.
    return service.state == "stopped" or service.key in failed.enabled


def _add_service(state: TurnState, failed: TurnState, key: str) -> None:
    assert state.services is not None
    if key not in (failed.services or ()):
        return
    if key not in state.services:
        logger.debug("job %s also requires %s, which ran before job %s", state.job, key, failed.job)
        state.services.append(key)
        if key in failed.may_exit:
            state.may_exit.append(key)
        if key in failed.enabled:
            state.enabled.append(key)
        if key in failed.not_at_boot:
            state.not_at_boot.append(key)
    if key in failed.healthy and key not in state.healthy:
        state.healthy.append(key)
    if key in failed.ports:
        state.ports[key] = sorted({*state.ports.get(key, ()), *failed.ports[key]})
