"""Checks that a rolling job has broken nothing before the job continues with the next hosts.

This check, the health gate, compares services, daemons and monitoring checks with their state before the job. It covers
this host and the hosts that have already finished.
"""

import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

import msgspec

from agent.checks.check_manager import CheckManager
from agent.host.services.failing import STABLE_RUN_MS
from agent.host.services.host_services import HostServices
from agent.host.services.service import Service
from agent.host.services.systemd.unit_lifetime import Lifetime
from agent.jobs.failed_baseline import add_failed_baseline
from agent.jobs.gate_conditions import (
    HEALTHY_VALUES,
    NAMES_MAX,
    Expectation,
    GateTiming,
    SeenService,
    UnmetCondition,
    find_broken,
    find_stranded,
    find_unmet,
    has_settled,
    read_failure,
    unsettled_text,
)
from agent.jobs.manual_services import Wait, record_restorable, restore_services
from agent.jobs.service_scan import (
    find_idle_units,
    observe_services,
    read_failures,
    read_lifetimes,
    read_recent_log,
    scan_services,
    scan_unlisted_units,
)
from agent.jobs.support_units import active_support_units, broken_support_units
from agent.jobs.turn_state import TurnState
from agent.mesh.federation.fanout import Fanout, Responses
from agent.protocol.api.jobs import JOB_LACKS, JobRequest
from agent.protocol.api.lists import OwnListResponse, Query
from agent.protocol.lists.checks import NO_AGGREGATOR
from agent.protocol.lists.daemons import DAEMONS
from agent.system.processes.process_id import boot_id
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text

logger = logging.getLogger(__name__)

LIST_DAEMONS_TIMEOUT_S = 3.0
"""Timeout for another node to list its daemons."""
REMOTE_GATE_TIMEOUT_S = 10.0
"""Timeout for another host to compare its services with their state before the job."""
FRESH_PROBE_WAIT_MS = 60_000
"""Longest wait for the next health check of a healthy container. The default interval of the engines is 30 s."""


@dataclass
class HealthGate:
    """Records which services are healthy before a job changes this host (the baseline), and reports regressions."""

    services: HostServices
    checks: CheckManager
    fanout: Fanout
    name_of: Callable[[int], str]

    async def record_baseline(self, state: TurnState, batch: Collection[str]) -> list[UnmetCondition]:
        """Records the healthy services, daemons and checks in `state`, and returns an empty list.

        If systemd, a container engine or another node doesn't respond, records nothing and returns what couldn't be
        read. `batch` has the ids of the hosts that run the job at the same time; their daemons aren't counted.
        """
        seen, unread = await scan_services(self.services)
        if state.failed_turn is not None and not unread:
            unlisted, unread = await scan_unlisted_units(self.services, state.failed_turn.unrestored, seen)
            seen += unlisted
        if unread:
            return unread
        active = [service for service in seen if _belongs_in_baseline(service)]

        units = {service.name for service in active if service.kind == "unit"}
        try:
            lifetimes = await read_lifetimes(units)
            # Support units are systemd mounts, sockets, timers and paths.
            support_units = await active_support_units() if units else []
        except (OSError, Refused, Unreachable) as error:
            return [read_failure("systemd", error)]

        daemons = [service.name for service in active if service.kind == "daemon"]
        responses = await self._request_daemons(batch) if daemons else Responses()
        if responses.missing.silent:
            return [UnmetCondition(name, "not responding") for name in sorted(responses.missing.silent)]
        checks = await self.checks.up_urls()
        if checks is None:
            return [read_failure("checks", NO_AGGREGATOR)]

        # 0 and None: a healthy copy needs no minimum uptime, except STABLE_RUN_MS if the copy has crashed before.
        copies_elsewhere = _count_daemons(responses, 0, None, STABLE_RUN_MS)
        state.daemons = {name: copies_elsewhere[name] for name in daemons}
        state.checks = checks
        state.commands = self.checks.passing_commands()
        state.support_units = support_units
        self._record_local_baseline(state, seen, active, lifetimes)
        return []

    def _record_local_baseline(
        self,
        state: TurnState,
        seen: list[SeenService],
        active: list[SeenService],
        lifetimes: Mapping[str, Lifetime],
    ) -> None:
        """Records in `state` which services of this host must still be healthy after the job.

        If an earlier job with the same command failed here, the services that ran before that job are included.
        """
        # Manually started services, which a reboot won't start again.
        state.by_hand = sorted(service.name for service in seen if service.by_hand)
        state.start_delays_ms = sum(service.start_delay_ms for service in seen if service.enabled)
        record_restorable(state, seen)
        _record_services(state, active, lifetimes)
        if state.failed_turn is not None:
            add_failed_baseline(state, state.failed_turn, seen)
        state.support_units = [name for name in state.support_units if not self._is_ignored_unit(name)]

    def _is_ignored_unit(self, name: str) -> bool:
        return self.services.is_ignored(Service(name=name, kind="unit", state="running"))

    async def unmet_locally(self, state: TurnState, settle_ms: int) -> list[UnmetCondition]:
        """Returns the services and daemons of this host that are in a worse state than before the job."""
        seen, unread = await scan_services(self.services, state.services or ())
        return unread or await _compare_with_baseline(state, seen, settle_ms)

    async def unmet_since_turn(self, state: TurnState, settle_ms: int) -> list[UnmetCondition]:
        """Returns the services and command checks that are worse than before a job that this host has finished.

        Command checks aren't run again; their latest scheduled results are used.
        """
        failing = _failing_checks(self.checks.failing_commands(state.commands))
        return await self.unmet_locally(state, settle_ms) + failing

    async def unmet(self, state: TurnState, settle_ms: int, batch: Collection[str]) -> list[UnmetCondition]:
        """Returns what is less healthy now than before the job, according to the baseline recorded in `state`.

        First compares this host's services. Then checks that each of its daemons has as many healthy copies in the mesh
        as before. A restarted service must have been up for `settle_ms`. Copies on the other hosts in `batch`, which
        run the job at the same time, aren't counted.
        """
        seen, unread = await scan_services(self.services, state.services or ())
        if unread:
            return unread
        unmet = await _compare_with_baseline(state, seen, settle_ms)

        already_named = {condition.name for condition in unmet}
        daemons = [name for name in state.daemons if name not in already_named]
        if not daemons:
            return unmet

        # Count the healthy copies twice: with any uptime (`running`), and with enough uptime to be stable (`settled`).
        local_copies = Counter(
            {each.name for each in seen if each.kind == "daemon" and each.enabled and each.is_healthy}
        )
        responses = await self._request_daemons(batch)
        running = local_copies + _count_daemons(responses, settle_ms=0, turn_ms=None)
        settled = local_copies + _count_daemons(responses, settle_ms, _turn_ms(state))
        for name in daemons:
            copies_before = state.daemons[name] + 1  # the baseline counts only the other hosts
            if running[name] < copies_before:
                unmet.append(UnmetCondition(name, "not running as before"))
            elif settled[name] < copies_before:
                unmet.append(UnmetCondition(name, unsettled_text(settle_ms), settling=True))
        return unmet

    def require(self, state: TurnState, key: str, *, must_be_healthy: bool) -> None:
        """Makes a unit or container required to run after the job, even if it didn't run before."""
        kind, _, name = key.partition(":")
        daemon = self.services.adopting_daemon(name)
        if daemon is not None:
            state.daemons.setdefault(daemon, 0)
            return
        state.services = sorted({*(state.services or ()), key})
        state.may_exit = [each for each in state.may_exit if each != key]
        state.not_at_boot = [each for each in state.not_at_boot if each != key]
        if must_be_healthy and kind == "container":
            state.healthy = sorted({*state.healthy, key})

    def alert_names(self, names: Sequence[str]) -> list[str]:
        """Returns the names that alerts use for these units and containers: the daemon's name if one manages them."""
        return [self.services.adopting_daemon(name) or name for name in names]

    async def broken(self, keys: Sequence[str]) -> list[UnmetCondition]:
        """Returns those of the services `keys` that are down, unhealthy or crashing."""
        seen, unread = await scan_services(self.services, keys)
        return [] if unread else find_broken(keys, seen)

    async def log_of_broken(self, keys: Sequence[str]) -> list[str]:
        """Returns the last log lines of one of the services `keys`, preferably of a broken service."""
        broken = {condition.name for condition in await self.broken(keys)}
        for key in sorted(keys, key=lambda key: key.partition(":")[2] not in broken)[:NAMES_MAX]:
            lines = await read_recent_log(self.services, key)
            if lines:
                return lines
        return []

    async def read_running_units(self, units: dict[str, Service]) -> list[UnmetCondition]:
        """Fills `units` with the running units by name, and returns an empty list, or else what couldn't be read."""
        report = await observe_services(self.services)
        units.clear()
        units |= {row.name: row for row in report.rows if row.kind == "unit" and row.state == "running"}
        return read_failures(report)

    def adopted_units(self) -> list[str]:
        return self.services.adopted_units()

    async def failing_checks(self, state: TurnState) -> list[UnmetCondition]:
        """Repeats the URL and command checks that passed before the job, and returns those that now fail."""
        errors = await self.checks.probe_again(state.checks)
        errors |= await self.checks.run_commands_again(state.commands)
        return _failing_checks(errors)

    async def restore_manual_services(self, state: TurnState, wait: Wait) -> None:
        """Starts the services that ran before the job's reboot but don't start at boot, and requires them to run again."""
        if _has_rebooted(state):
            state.not_at_boot = [key for key in state.not_at_boot if key not in state.restorable]
            state.unrestored = list(state.restorable)
        if state.unrestored:
            await restore_services(self.services, state, wait)

    async def stopped_manual_services(self, state: TurnState) -> list[str]:
        """Returns the manually started services that ran before the job and no longer run."""
        if not state.by_hand:
            return []
        scan = await scan_services(self.services)
        running = {service.name for service in scan.services if service.is_healthy}
        return [name for name in state.by_hand if name not in running]

    async def unmet_on_done_hosts(self, job_id: str, hosts: Collection[str]) -> list[UnmetCondition]:
        """Returns what is less healthy than before the job on `hosts`, which have already finished the job.

        Each host is queried, and a missing response counts as a problem.
        """
        members = [member for member in self.fanout.live_members() if id_text(member.id) in hosts]
        responses = await self.fanout.call_all(
            members, JOB_LACKS, JobRequest(job=job_id), REMOTE_GATE_TIMEOUT_S, needs="lacks"
        )
        found = []
        responded = set()
        for member, response in responses.received:
            try:
                unmet = msgspec.convert(response["lacks"], list[UnmetCondition])
            except msgspec.ValidationError:
                logger.debug("job %s: ignoring an invalid health response", job_id)
                continue  # reported below like a missing response
            node = member.record.name
            responded.add(node)
            for condition in unmet:
                is_unread = condition.name in response.get("unread", ())
                found.append(
                    condition._replace(name=f"{condition.name} on {node}", is_read_failure=is_unread)
                )
        for host in hosts:
            name = self.name_of(int(host, 16))
            if name not in responded:
                found.append(UnmetCondition(name, "not responding since its turn"))
        return found

    async def problems_elsewhere(self, names: Collection[str]) -> list[str]:
        """Describes the named daemons' unhealthy copies on other nodes, which may explain why this host failed."""
        responses = await self._request_daemons(())
        problems = []
        for member, listed in responses.rows():
            for row in DAEMONS.parse([listed]):
                should_run = row.name in names and row.intent == "run"
                is_healthy = row.state == "running" and row.health in HEALTHY_VALUES
                if should_run and not is_healthy and row.reason:
                    problems.append(f"{row.name} on {member.record.name}: {row.reason}")
        return problems[:NAMES_MAX]

    async def _request_daemons(self, without: Collection[str]) -> Responses[OwnListResponse]:
        others = [member for member in self.fanout.live_members() if id_text(member.id) not in without]
        return await self.fanout.call_all(others, DAEMONS.own_method, Query(), LIST_DAEMONS_TIMEOUT_S)


def _failing_checks(errors: Mapping[str, str]) -> list[UnmetCondition]:
    return [UnmetCondition(f"check {name}", f"failing ({error})") for name, error in errors.items()]


def _count_daemons(
    responses: Responses[OwnListResponse], settle_ms: int, turn_ms: int | None, crashed_ms: int = 0
) -> Counter[str]:
    """Counts the healthy copies of each daemon, by name.

    A copy must have been up for `settle_ms`, or for longer than this host has been running the job (`turn_ms`). For
    a copy that has crashed before, a nonzero `crashed_ms` replaces `settle_ms`.
    """
    return Counter(
        row.name
        for row in DAEMONS.parse(row for _, row in responses.rows())
        if (row.state, row.intent) == ("running", "run")
        and row.health in HEALTHY_VALUES
        and has_settled(row.age_ms, crashed_ms if row.restarts and crashed_ms else settle_ms, turn_ms)
    )


def _belongs_in_baseline(service: SeenService) -> bool:
    if service.is_ignored:
        return False
    if service.is_unsteady:
        logger.debug("the health gate skips %s: it was already crashing", service.key)
        return False
    if service.kind == "daemon":
        return service.enabled and service.is_healthy
    return service.state in ("running", "exited")


def _record_services(
    state: TurnState, active: Sequence[SeenService], unit_lifetimes: Mapping[str, Lifetime]
) -> None:
    """Records in `state` what each active service must do after the job: run, be healthy, listen on its ports."""
    state.baseline_boot = boot_id()
    state.ports = {service.key: sorted(service.own_ports) for service in active if service.own_ports}
    state.wildcards = {service.key: sorted(service.wildcards) for service in active if service.wildcards}
    state.namespace_owners = _namespace_owners(active)
    state.services = []
    for service in sorted(active, key=lambda service: service.key):
        if service.kind == "daemon":
            continue
        lifetime = _lifetime(service, unit_lifetimes)
        logger.debug("baseline of job %s: %s is %s", state.job, service.key, lifetime)
        if lifetime == "temporary":
            continue
        state.services.append(service.key)
        if lifetime == "may_exit":
            state.may_exit.append(service.key)
        if service.enabled:
            state.enabled.append(service.key)
        if service.by_hand:
            state.not_at_boot.append(service.key)
        is_healthy = service.health_check is None or service.health_check.status == "healthy"
        if service.kind in ("container", "guest") and is_healthy:
            state.healthy.append(service.key)


def _namespace_owners(active: Sequence[SeenService]) -> dict[str, str]:
    """Maps each container that shares a namespace to the container that owns the namespace. Omits containers that
    an earlier restart of the owner has already disconnected."""
    names = {service.name for service in active}
    owners = {name: owner.name for owner in active for name in owner.dependents if name in names}
    for condition in find_stranded(owners, active):
        del owners[condition.name]
    return owners


def _lifetime(service: SeenService, unit_lifetimes: Mapping[str, Lifetime]) -> Lifetime:
    if service.kind != "unit":
        return "may_exit" if service.may_exit else "long_running"
    lifetime = unit_lifetimes[service.name]
    if lifetime == "ad_hoc":
        return "long_running" if service.own_ports else "may_exit"
    if lifetime == "long_running" and service.state == "exited":
        return "may_exit"  # for example an init script that only applies settings
    return lifetime


async def _services_required_to_run(
    baseline_keys: Sequence[str], state: TurnState, seen: Sequence[SeenService]
) -> set[str]:
    """Returns the keys of the services that ran before the job, except for services that may be stopped by design."""
    required = set(baseline_keys) - set(state.may_exit)
    if _has_rebooted(state):
        required -= set(state.not_at_boot)
    # A stopped static unit isn't listed at all, so this starts from the baseline.
    stopped = required - {service.key for service in seen if service.state != "stopped"}
    stopped_units = [key.removeprefix("unit:") for key in stopped if key.startswith("unit:")]
    required -= {f"unit:{name}" for name in await find_idle_units(stopped_units)}
    return required


async def _compare_with_baseline(
    state: TurnState, seen: Sequence[SeenService], settle_ms: int
) -> list[UnmetCondition]:
    """Returns the differences between the services `seen` now and the pre-job baseline in `state`."""
    baseline_keys = [*(state.services or ()), *(f"daemon:{name}" for name in state.daemons)]
    required = await _services_required_to_run(baseline_keys, state, seen)
    healthy = set(state.healthy)
    expected = [
        Expectation(
            key,
            must_run=key in required,
            must_be_healthy=key in healthy,
            ports=state.ports.get(key, ()),
            wildcards=state.wildcards.get(key, ()),
        )
        for key in baseline_keys
    ]
    if state.gate_from_ms is None:
        state.gate_from_ms = wall_ms()
    # For a limited time after the health gate's first run, require health probes newer than that run.
    waits_for_probes = 0 <= wall_ms() - state.gate_from_ms < FRESH_PROBE_WAIT_MS
    timing = GateTiming(settle_ms, _turn_ms(state), state.gate_from_ms if waits_for_probes else None)
    unmet = find_unmet(expected, seen, timing)
    if settle_ms:
        # A container is stranded if it shares the namespace of another container that has restarted since.
        unmet += find_stranded(state.namespace_owners, seen)
        try:
            unmet += await broken_support_units(state.support_units)
        except (OSError, Refused, Unreachable) as error:
            unmet.append(read_failure("systemd", error))
    logger.debug("health gate of job %s waits for: %s", state.job, [condition.name for condition in unmet])
    return unmet


def _has_rebooted(state: TurnState) -> bool:
    """Returns True if the host has rebooted, for any reason, since its pre-job health was recorded in `state`."""
    return state.rebooted or state.baseline_boot not in ("", boot_id())


def _turn_ms(state: TurnState) -> int | None:
    """Returns how long this host has been running the job. A service with a longer uptime wasn't restarted by the job.

    Returns None after a reboot, in a retry and after a change of images, which may repeat an earlier job. There,
    that conclusion doesn't hold.
    """
    return None if state.rebooted or state.attempt or state.switched else wall_ms() - state.began_ms
