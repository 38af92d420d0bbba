"""Converts inspected containers to service rows. Does no I/O."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import msgspec

from agent.host.services.containers.compose import project_of, service_of
from agent.host.services.containers.container_inspection import Container, age_ms
from agent.host.services.containers.container_state import (
    container_health,
    container_state,
    failing_since_ms,
    is_removed_at_exit,
    may_exit,
    read_health_check,
)
from agent.host.services.containers.container_units import BootRules
from agent.host.services.service import Service, State
from agent.protocol.daemon_health import DaemonHealth
from agent.protocol.lists.daemons import PAUSED_REASON
from agent.system.runtime.event_log import wall_ms


@dataclass
class ContainerDescriber:
    """Builds a container's service row from its inspection, the spec, and the operators' commands."""

    adopted_names: Callable[[], dict[str, str]]
    """Returns a map from container name to the daemon in the spec that manages the container."""
    stopped_by: Callable[[str], str | None]
    """Returns the operator who stopped a container."""
    transitions: Mapping[tuple[str, str], State]
    """The state to show, such as `stopping`, for each operator's command in progress, by container id and verb."""

    def _effective_state(self, container: Container, was_stopped: bool) -> tuple[State, str | None, bool]:
        """Returns a container's (state, reason, has failed). An unsuccessful exit after a stop request is `stopped`."""
        state, reason, has_failed = container_state(container.state)
        stopped_by = None if container.state.get("OOMKilled") else self.stopped_by(container.name)
        is_requested_stop = state == "failed" and bool(was_stopped or stopped_by)
        if not is_requested_stop:
            return state, reason, has_failed
        if not stopped_by and container.name in self.adopted_names():
            # This node may have stopped the container itself; the adopting daemon has the reason.
            return "stopped", None, False
        exit_detail = f" ({reason})" if reason and reason != "killed by SIGKILL" else ""
        return "stopped", f"stopped by {stopped_by or 'somebody on its host'}{exit_detail}", False

    def describe(self, container: Container, rules: BootRules, was_stopped: bool) -> Service:
        """Converts an inspected container to a service row. `was_stopped` means that a stop request caused its last exit."""
        state, reason, has_failed = self._effective_state(container, was_stopped)
        condition = container_health(container.state) if state == "running" else None
        health, _ = condition or (None, "")
        in_flight = [shown for (id_, _), shown in self.transitions.items() if id_ == container.id]
        if state == "running" and in_flight:
            state = in_flight[0]  # Docker reports a stopping container as running until it has exited

        since = container.state.get("StartedAt" if state == "running" else "FinishedAt")
        enabled = container.starts_at_boot(rules)
        by_hand = state == "running" and enabled is False
        is_temporary = may_exit(container.name, container.details)
        is_restorable = not (container.paused or is_temporary or is_removed_at_exit(container.details))
        unhealthy_since_ms = failing_since_ms(container.state) if state == "running" else None
        return Service(
            name=container.name,
            kind="container",
            state=state,
            reason=reason,
            since_ms=age_ms(since),
            pid=container.pid,
            restarts=container.restarts,
            enabled=enabled,
            by_hand=by_hand,
            restorable=by_hand and is_restorable,
            health=None if health is None else health.value,
            wanted_as=self.adopted_names().get(container.name),  # the spec's daemon that manages it
            bad=has_failed or health is DaemonHealth.UNHEALTHY,
            one_off=container.policy == "no",
            ports=container.published_ports,
            published=container.published_addresses or None,
            project=project_of(container),
            compose_service=service_of(container),
            image=container.image_name,
            engine=container.engine.name,
            note=PAUSED_REASON if container.paused and container.name not in self.adopted_names() else None,
            unhealthy_ms=max(0, wall_ms() - unhealthy_since_ms) if unhealthy_since_ms else None,
            may_exit=is_temporary,
            health_check=read_health_check(container.details) if state == "running" else None,
        )


def with_start_error(row: Service, error: str) -> Service:
    """Returns the row of a container that couldn't start, marked as failed with `error` as the reason.

    A container that has no restart policy and isn't a Compose service raises no alert, because it may just be a
    mistyped `docker run`.
    """
    is_compose_service = row.project is not None and not row.may_exit
    return msgspec.structs.replace(
        row,
        state="failed",
        reason=f"can't start: {error}",
        since_ms=None,  # engines don't record the time of a failed start
        bad=True,
        one_off=row.one_off and not is_compose_service,
    )
