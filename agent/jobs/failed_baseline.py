"""Makes a repeated rolling job check the services that its failed predecessor broke. Does no I/O.

Before a job changes a host, it records which services are healthy (the baseline). A service that an earlier job broke
would be absent from a new baseline, so the repeated job would pass and go on to break the other hosts. The failed job's
baseline is therefore added to the new one.
"""

import logging
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from agent.chain.admin.admin_state import Job
from agent.jobs.gate_conditions import SeenService
from agent.jobs.turn_state import TurnState
from agent.protocol.ops.job_args import JobArgs, selects_service

logger = logging.getLogger(__name__)


def find_failed_turn(job_id: str, jobs: Mapping[str, Job], turns: Sequence[TurnState]) -> TurnState | None:
    """Returns this host's state in the latest earlier job with the same command, if the host didn't succeed.

    Otherwise returns None. All patch jobs count as the same command, and so do image updates of the same service.
    `turns` holds this host's stored state for each job, oldest first.
    """
    args = jobs[job_id].args
    for turn in reversed(turns):
        # A turn without a baseline was skipped or refused before it could change or test the host.
        if turn.job == job_id or turn.job not in jobs or turn.services is None:
            continue
        if _repeats_work(args, jobs[turn.job].args, turn):
            return None if turn.stage == "done" else replace(turn, failed_turn=None)
    return None


def _repeats_work(args: JobArgs, earlier: JobArgs, earlier_turn: TurnState) -> bool:
    if args.images is not None and args.patch is None:
        # A rollback answers only for its own services, so that several can be rolled back one after another.
        if args.images.rollback:
            return False
        return selects_service(args.images.all_patterns, earlier_turn.switched_names)
    return (earlier.verb, earlier.argv) == (args.verb, args.argv)


def add_failed_baseline(state: TurnState, failed: TurnState, seen: Sequence[SeenService]) -> None:
    """Extends `state`, so that everything that was healthy before the `failed` job is required again.

    `seen` holds the current services. Services that have since been removed, disabled or ignored aren't added. Checks,
    mounts, sockets, timers and paths are all added, because `HealthGate` skips the removed ones later.
    """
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
    _add_unrestored(state, failed, seen)
    state.checks = sorted({*state.checks, *failed.checks})
    state.commands = sorted({*state.commands, *failed.commands})
    state.support_units = sorted({*state.support_units, *failed.support_units})


def _was_given_up(service: SeenService, failed: TurnState) -> bool:
    """Returns True if a service is down on purpose, so that a repeat of the `failed` job needn't wait for it.

    Either the service was disabled after that job, or it is stopped and never was enabled.
    """
    if service.enabled or service.state == "running" or service.key in failed.unrestored:
        return False
    # A unit stays `failed` when it is disabled, so that state only counts for a unit that never was enabled.
    return service.state == "stopped" or service.key in failed.enabled


def _add_unrestored(state: TurnState, failed: TurnState, seen: Sequence[SeenService]) -> None:
    """Adds to `state` the services that this job must start, because they are down since the `failed` job's reboot."""
    settled = {service.key for service in seen if service.is_ignored or service.state == "running"}
    down = [key for key in failed.unrestored if key not in settled]
    # An unlisted service was removed, unless its container engine is among those that are down.
    if any(service.key in down for service in seen):
        state.unrestored = down
        # The units, which come first, may run the engines of the containers in `down`.
        state.restorable = sorted([*state.restorable, *down], key=lambda key: not key.startswith("unit:"))
        state.mounts = sorted({*state.mounts, *failed.mounts})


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
    if key in failed.wildcards:
        state.wildcards[key] = failed.wildcards[key]
