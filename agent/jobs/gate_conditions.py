"""Conditions of the health gate: compares a host's services with their state before a job. Does no I/O."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from agent.host.services.service import HealthCheck
from discovery.wording import some_names

NAMES_MAX = 4
UPTIME_TOLERANCE_MS = 2000
"""Tolerance for comparing two services' uptimes, which a scan reads at slightly different moments."""
HEALTHY_VALUES = (None, "healthy")
"""Health values that count as healthy. None means that the daemon doesn't report its health."""
MIGRATED = "migrated"
"""State of a guest that now belongs to another host."""


class SeenService(NamedTuple):
    """A unit, container, guest or daemon at one moment."""

    kind: str
    name: str
    state: str = "running"
    """The service's state as in `qd services`, or `exited` (an active unit without a process), or MIGRATED."""
    enabled: bool = True
    since_ms: int | None = None
    health: str | None = None
    reason: str | None = None
    by_hand: bool = False
    own_ports: frozenset[int] = frozenset()
    """TCP ports on which the service's own processes listen."""
    open_ports: frozenset[int] = frozenset()
    """All listening TCP ports in the service's network namespaces, including sockets that systemd holds for the
    service."""
    wildcards: frozenset[str] = frozenset()
    """The service's own listeners on all addresses of a family, such as `0.0.0.0:22`."""
    is_unsteady: bool = False
    """True if the service is in a crash loop, or crashed so recently that a loop may be starting."""
    is_ignored: bool = False
    may_exit: bool = False
    health_check: HealthCheck | None = None
    aliases: tuple[str, ...] = ()
    dependents: tuple[str, ...] = ()
    """Containers that share this container's network or PID namespace."""
    guest_id: str | None = None
    start_delay_ms: int = 0
    restorable: bool = False
    start_order: int = 0

    @property
    def key(self) -> str:
        """`KIND:NAME`, or `guest:ID`, because guests can share a name."""
        return f"{self.kind}:{self.guest_id or self.name}"

    @property
    def is_healthy(self) -> bool:
        return self.state == "running" and (self.kind != "daemon" or self.health in HEALTHY_VALUES)


class UnmetCondition(NamedTuple):
    """A condition that a job is waiting for, such as a service that isn't running yet."""

    name: str
    detail: str
    """Description that follows the name in a message, such as `not running`."""
    settling: bool = False
    """True if nothing is broken, and the service only needs more uptime or its next health check."""
    probe_wait_s: float = 0.0
    """For a container whose health is undecided, the time that its health check may need to decide."""
    is_read_failure: bool = False
    """True if `name` is a source, such as systemd, whose state is unknown."""


def read_failure(source: str, reason: object) -> UnmetCondition:
    return UnmetCondition(source, f"not read ({reason})", is_read_failure=True)


def extra_wait_s(unmet: Iterable[UnmetCondition]) -> float:
    """Returns how much longer a job should wait for containers' pending health checks; 0 if anything else is wrong."""
    faults = (condition for condition in unmet if not (condition.settling or condition.is_read_failure))
    return min((condition.probe_wait_s for condition in faults), default=0.0)


def with_last_findings(
    unmet: Sequence[UnmetCondition], previous: Sequence[UnmetCondition]
) -> list[UnmetCondition]:
    """Returns the conditions of the latest poll. If that poll has only read failures, adds the findings of `previous`.

    A poll stops at a source that it can't read, so it doesn't show that an earlier finding is resolved.
    """
    if not all(condition.is_read_failure for condition in unmet):
        return list(unmet)
    findings = [condition for condition in previous if not condition.is_read_failure]
    return [*findings, *unmet]


class Expectation(NamedTuple):
    """The requirements that a service must meet after a job has changed its host."""

    key: str
    """`KIND:NAME` of the service."""
    must_run: bool = True
    must_be_healthy: bool = False
    ports: Collection[int] = ()
    wildcards: Collection[str] = ()


class GateTiming(NamedTuple):
    settle_ms: int
    """Time for which a restarted service must have run. With 0, units and containers only have to run."""
    turn_ms: int | None
    """Time for which the host has been running the job, or None if the job may have restarted every service."""
    probed_after_ms: int | None = None
    """Unix time after which a container's health check must have run. With None, any result counts."""


def find_unmet(
    expected: Iterable[Expectation], now: Collection[SeenService], timing: GateTiming
) -> list[UnmetCondition]:
    """Returns one entry for each service that doesn't meet its expectation."""
    # An upgrade can rename a unit and keep the old name as an alias, as bind9 did when it became named.
    services = {f"unit:{alias}": service for service in now for alias in service.aliases}
    services.update({service.key: service for service in now})
    unmet = []
    for expectation in expected:
        kind, _, name = expectation.key.partition(":")
        label = f"guest {name}" if kind == "guest" else name
        service = services.get(expectation.key) or SeenService(kind, label, "stopped")
        if service.state == MIGRATED:
            continue
        condition = _compare(expectation, service, timing)
        if condition is not None:
            unmet.append(condition)
    return unmet


def _compare(expected: Expectation, service: SeenService, timing: GateTiming) -> UnmetCondition | None:
    """Returns the first requirement that a service fails (running, healthy, listening, up long enough), or None."""
    # `settle_ms` is how long a restarted service must stay up. The special value 0 also turns off the health and port
    # requirements.
    only_has_to_run = timing.settle_ms == 0
    if service.kind == "daemon" and (only_has_to_run or service.state == "stopped"):
        # The daemon may have moved, so the caller counts the nodes that run it.
        return None
    if service.state != "running":
        # A unit that may exit still has to finish its start without an error. A container's exit status proves
        # nothing, because a shutdown leaves 137 or 255.
        is_unfinished_unit = service.kind == "unit" and service.state in ("failed", "restarting", "starting")
        if expected.must_run or is_unfinished_unit:
            return _unmet_with_reason(service, "not running")
        return None
    if only_has_to_run:
        return None
    return _compare_running(expected, service, timing)


def _compare_running(
    expected: Expectation, service: SeenService, timing: GateTiming
) -> UnmetCondition | None:
    """Returns the first requirement that a running service fails (healthy, listening, up long enough), or None."""
    # There are two kinds of health. `is_healthy` covers a daemon's health, which is always required; running units
    # and containers always pass. `must_be_healthy` adds a container's own health check.
    if not service.is_healthy:
        return _unmet_with_reason(service, str(service.health))
    if expected.must_be_healthy:
        unmet_health = _compare_health(service, timing.probed_after_ms)
        if unmet_health is not None:
            return unmet_health
    if not expected.must_run:
        return None
    closed_ports = sorted(set(expected.ports) - service.open_ports)
    if closed_ports:
        return UnmetCondition(
            service.name, f"not listening on port {some_names(map(str, closed_ports), NAMES_MAX)}"
        )
    # Other addresses may change, as with DHCP.
    lost = sorted(set(expected.wildcards) - service.wildcards)
    if lost:
        return UnmetCondition(service.name, f"not listening on {some_names(lost, NAMES_MAX)}")
    if not has_settled(service.since_ms, timing.settle_ms, timing.turn_ms):
        return UnmetCondition(service.name, unsettled_text(timing.settle_ms), settling=True)
    return None


def _compare_health(container: SeenService, probed_after_ms: int | None) -> UnmetCondition | None:
    check = container.health_check
    if check is None:
        return None
    if check.status == "paused":
        return UnmetCondition(container.name, "paused")
    probe_wait_s = check.verdict_ms / 1000
    if check.status == "starting":
        return UnmetCondition(container.name, "not yet healthy", probe_wait_s=probe_wait_s)
    if check.status == "unhealthy":
        return _unmet_with_reason(container, "unhealthy")
    if check.failures:
        return UnmetCondition(container.name, "failing its health check", probe_wait_s=probe_wait_s)
    if probed_after_ms is None or check.probed_at_ms is None:
        return None
    if check.probed_at_ms < probed_after_ms:
        # A job can break a container without restarting it. A result from before the job's end doesn't show that.
        return UnmetCondition(container.name, "waiting for the next health check", settling=True)
    return None


def find_broken(keys: Iterable[str], now: Iterable[SeenService]) -> list[UnmetCondition]:
    """Returns a condition for each of the services `keys` that is down, unhealthy or has just crashed."""
    services = {service.key: service for service in now}
    broken = []
    for service in filter(None, map(services.get, keys)):
        if service.state in ("failed", "stopped"):
            broken.append(_unmet_with_reason(service, "not running"))
        elif service.state == "restarting" or service.is_unsteady:
            broken.append(_unmet_with_reason(service, "crashing"))
        elif service.health == "unhealthy":
            broken.append(_unmet_with_reason(service, "unhealthy"))
    return broken


def find_stranded(owners: Mapping[str, str], now: Iterable[SeenService]) -> list[UnmetCondition]:
    """Returns an unmet condition for each container that was cut off by the restart of another container.

    A container can share the namespace of another one (the owner), such as a VPN container. After the owner restarts,
    the container is unreachable, although it keeps its ports and often still looks healthy. `owners` maps each sharing
    container's name to its owner's name, and `now` holds the current services.
    """
    uptimes_ms = {
        service.name: service.since_ms
        for service in now
        if service.kind == "container" and service.state == "running" and service.since_ms is not None
    }
    unmet = []
    for name, owner in owners.items():
        both_run = name in uptimes_ms and owner in uptimes_ms
        if both_run and uptimes_ms[name] > uptimes_ms[owner] + UPTIME_TOLERANCE_MS:
            unmet.append(UnmetCondition(name, f"cut off by the restart of {owner}"))
    return unmet


def _unmet_with_reason(service: SeenService, detail: str) -> UnmetCondition:
    if service.reason:
        return UnmetCondition(service.name, f"{detail} ({service.reason})")
    return UnmetCondition(service.name, detail)


def has_settled(since_ms: int | None, settle_ms: int, turn_ms: int | None) -> bool:
    """Returns True if a service's uptime (`since_ms`) is long enough to count as stable, or is unknown.

    The uptime must reach `settle_ms`, or exceed `turn_ms`, the time since this host began the rolling job. In the
    latter case, the job hasn't restarted the service.
    """
    return since_ms is None or since_ms >= settle_ms or (turn_ms is not None and since_ms > turn_ms)


def unsettled_text(settle_ms: int) -> str:
    return f"not yet up for {settle_ms / 1000:g} s in a row"


def _blamed(unmet: Iterable[UnmetCondition]) -> list[UnmetCondition]:
    """Returns the conditions to report as the cause of a failure.

    Services that only need more time are included only if nothing else is wrong.
    """
    conditions = list(unmet)
    return [condition for condition in conditions if not condition.settling] or conditions


def blamed_names(unmet: Iterable[UnmetCondition]) -> set[str]:
    return {condition.name for condition in _blamed(unmet)}


def unmet_text(unmet: Iterable[UnmetCondition]) -> str:
    """Formats the conditions that explain a failure as one line, such as `a, b not running; c not listening on port 80`."""
    names: dict[str, list[str]] = {}
    for condition in _blamed(unmet):
        names.setdefault(condition.detail, []).append(condition.name)
    return "; ".join(f"{some_names(some, NAMES_MAX)} {detail}" for detail, some in names.items())
