"""Pure functions that derive a container's state, health and exit reason from its engine's inspection and events."""

import re
import signal
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import NamedTuple

from agent.host.services.restart_loops import Crash
from agent.host.services.service import HealthCheck, State, signal_text
from agent.protocol.daemon_health import HEALTHY_CONDITION, Condition, DaemonHealth
from agent.protocol.lists.daemons import PAUSED_REASON
from agent.system.clocks.host_time import host_time_ms
from agent.text.masking import Source, mask, mask_last_line
from discovery.text import clean
lazy from agent.text.safe_text import elide

CLEAN_EXIT_STATUSES = frozenset({0, 143})
"""Exit statuses that are not failures: success, and termination by SIGTERM."""
ENDING_SIGNALS = frozenset({signal.SIGINT, signal.SIGTERM, signal.SIGKILL})
"""Signals that count as a request to stop a container, in addition to its configured stop signal."""
REASON_CHARS = 200
DEFAULT_PROBE_NS = 30 * 10**9
"""The engines' default for the interval of a health check, and for its timeout."""
DEFAULT_RETRIES = 3
TASK_LABELS = ("com.docker.swarm.task.id", "io.kubernetes.pod.uid", "com.hashicorp.nomad.alloc_id")
"""Labels of containers that an orchestrator replaces under a new name."""
POD_HELPER_NAME = re.compile(r"[0-9a-f]{12}-(infra|service)")
"""Name of a helper container of a Podman pod. The name changes whenever the pod is created."""
_ERROR_WRAPPING = (
    r"^.*(?:unable to start container process|starting container process caused|error during container init): "
    r"|: unknown(?:$|: Are you trying.*)|: OCI runtime attempted.*| \([0-9a-f]{64}\)| \(via /proc/self/fd/\d+\)"
)
"""Pattern of the text that the engine, containerd and the OCI runtime add around the cause of a start error."""


def mapping(value: object) -> Mapping[str, object]:
    """Returns `value` if it is a JSON object, and otherwise an empty mapping. Engines omit or null many fields."""
    return value if isinstance(value, Mapping) else {}


def container_state(state: Mapping[str, object]) -> tuple[State, str | None, bool]:
    """Returns (state, reason, has failed) from the `State` object of an inspected container."""
    status = str(state.get("Status") or "").lower()
    code = state.get("ExitCode")
    if status in ("running", "paused"):
        _, health_reason = container_health(state) or HEALTHY_CONDITION
        return "running", health_reason or None, False
    if status == "restarting":
        return "restarting", _exit_reason(code, state), True
    if status in ("removing", "stopping"):
        return "stopping", None, False
    if status in ("created", "configured", "initialized") or not state.get("FinishedAt"):
        # After a boot, Podman 4 reports a container that has run as `created` again.
        has_run = parse_time_ms(state.get("StartedAt")) is not None
        return "stopped", None if has_run else "was never started", False
    if status in ("exited", "dead", "stopped"):
        has_failed = bool(state.get("OOMKilled")) or status == "dead" or code not in CLEAN_EXIT_STATUSES
        return ("failed" if has_failed else "stopped"), _exit_reason(code, state), has_failed
    return "stopped", status or None, False


def container_health(state: Mapping[str, object]) -> Condition | None:
    """Returns a container's health and the reason; None without a health check result. A paused container is degraded."""
    if state.get("Status") == "paused":
        return DaemonHealth.DEGRADED, PAUSED_REASON
    health = _health_of(state)
    if health.get("Status") == "healthy":
        return HEALTHY_CONDITION
    if health.get("Status") != "unhealthy":
        return None

    probe = _last_probe(health)
    detail: str = mask_last_line(Source.CONTAINER_STATE, str(probe.get("Output") or ""))
    status = probe.get("ExitCode")
    if not detail and status:
        detail = f"exit status {status}, no output"
    reason = ": ".join(filter(None, ["its health check fails", detail]))
    return DaemonHealth.UNHEALTHY, clean(reason)[:REASON_CHARS]


def read_health_check(details: Mapping[str, object]) -> HealthCheck | None:
    """Returns the state of a running container's health check, or None if the container has no check."""
    state = mapping(details.get("State"))
    if state.get("Status") == "paused":
        return HealthCheck("paused")
    health = _health_of(state)
    status = str(health.get("Status"))
    if status not in ("starting", "healthy", "unhealthy"):
        return None
    failures = health.get("FailingStreak")
    return HealthCheck(
        status=status,
        failures=failures if isinstance(failures, int) else 0,
        probed_at_ms=parse_time_ms(_last_probe(health).get("Start")),
        verdict_ms=health_verdict_ms(details),
    )


def health_verdict_ms(details: Mapping[str, object]) -> int:
    """Returns the longest time that a container's health check may take to report `healthy` or `unhealthy`."""
    check = mapping(mapping(details.get("Config")).get("Healthcheck"))
    settings = {key: value for key, value in check.items() if isinstance(value, int) and value > 0}
    probe_ns = settings.get("Interval", DEFAULT_PROBE_NS) + settings.get("Timeout", DEFAULT_PROBE_NS)
    return (settings.get("StartPeriod", 0) + settings.get("Retries", DEFAULT_RETRIES) * probe_ns) // 10**6


def _health_of(state: Mapping[str, object]) -> Mapping[str, object]:
    return mapping(state.get("Health") or state.get("Healthcheck"))


def _last_probe(health: Mapping[str, object]) -> Mapping[str, object]:
    """Returns the latest result in the log of a container's health check; empty if there is none."""
    probes = health.get("Log")
    return mapping(probes[-1]) if isinstance(probes, list) and probes else {}


def failing_since_ms(state: Mapping[str, object]) -> int | None:
    """Returns the Unix time of the first of the consecutive failed probes that made a container unhealthy, or None."""
    health = _health_of(state)
    failures = health.get("FailingStreak")
    probes = health.get("Log")
    if health.get("Status") != "unhealthy" or not isinstance(failures, int) or not isinstance(probes, list):
        return None

    start_times = (parse_time_ms(mapping(probe).get("Start")) for probe in probes[-failures:])
    times = [at_ms for at_ms in start_times if at_ms]
    if not times:
        return None
    # Engines keep only five probes, so earlier probes are extrapolated.
    interval_ms = (times[-1] - times[0]) // max(1, len(times) - 1)
    return times[0] - max(0, failures - len(times)) * interval_ms


def error_cause(error: str) -> str:
    """Returns an engine's error message masked and shortened, without the prefixes that the runtime layers add."""
    line = mask(Source.CONTAINER_STATE, " ".join(error.split()))
    return elide(re.sub(_ERROR_WRAPPING, "", line), REASON_CHARS)


def may_exit(name: str, details: Mapping[str, object]) -> bool:
    """Returns True if a container is meant to be temporary, so that its exit is expected.

    Examples are a foreground `docker run --rm`, a `compose run`, and a container that an orchestrator replaces under a
    new name.
    """
    config = mapping(details.get("Config"))
    labels = mapping(config.get("Labels"))
    is_foreground_command = is_removed_at_exit(details) and bool(config.get("AttachStdout"))
    is_compose_run = labels.get("com.docker.compose.oneoff") == "True"
    is_pod_helper = POD_HELPER_NAME.fullmatch(name) is not None
    return is_foreground_command or is_compose_run or is_orchestrated(details) or is_pod_helper


def is_removed_at_exit(details: Mapping[str, object]) -> bool:
    return bool(mapping(details.get("HostConfig")).get("AutoRemove"))


def is_orchestrated(details: Mapping[str, object]) -> bool:
    """Returns True for a container that an orchestrator replaces instead of restarting, so its exit is permanent."""
    labels = mapping(mapping(details.get("Config")).get("Labels"))
    return any(label in labels for label in TASK_LABELS)


def _exit_reason(code: object, state: Mapping[str, object]) -> str | None:
    if state.get("OOMKilled"):
        return "killed: out of memory"
    error = str(state.get("Error") or "")
    if error:
        return error_cause(error)
    if code == 0:
        return "ended"
    if not isinstance(code, int):
        return None
    killed_by = _fatal_signal(code)
    if killed_by:
        return f"killed by {signal_text(killed_by)}"
    return f"exit status {code}"


def _fatal_signal(code: object) -> int:
    """Returns the signal number encoded in an exit status of 128 + N; 0 for any other status."""
    return code - 128 if isinstance(code, int) and 128 < code < 160 else 0


def crash_reason(events: Iterable[Mapping[str, object]]) -> str | None:
    """Returns the reason of a container's last exit in `events`; None if the exit was clean or there is none."""
    codes = [code for code in map(_exit_status, events) if code is not None]
    return _exit_reason(codes[-1], {}) if codes and codes[-1] not in CLEAN_EXIT_STATUSES else None


def parse_crashes(events: Iterable[Mapping[str, object]]) -> list[Crash]:
    """Returns the unsuccessful exits in a container's events. A run without a start event is assumed to be long."""
    crashes = []
    started_ms = 0
    for event in events:
        at_ms = host_time_ms(event.get("timeNano"), 10**9)
        code = _exit_status(event)
        if at_ms is not None and event.get("Action") == "start":
            started_ms = at_ms
        elif at_ms is not None and code is not None and code not in CLEAN_EXIT_STATUSES:
            crashes.append(Crash(at_ms, at_ms - started_ms, was_killed=bool(_fatal_signal(code))))
    return crashes


def _exit_status(event: Mapping[str, object]) -> int | None:
    attributes = mapping(mapping(event.get("Actor")).get("Attributes"))
    status = str(attributes.get("exitCode") or attributes.get("containerExitCode") or "")
    return int(status) if event.get("Action") == "die" and status.isdecimal() else None


# --- exits that were requested on the host

END_ACTIONS = ("kill", "stop", "cleanup")
PODMAN_CLEANUP_MS = 3000
"""Time after a container's exit within which Podman restarts the container or cleans up."""
FIRST_CLEANUP_MS = 10_000
"""Longest wait for Podman's `cleanup` event before the exit of an adopted container counts as a crash."""
SECOND_CLEANUP_MS = 3000
"""Longest wait for the second `cleanup` event, which Podman 4 sends after `podman stop`.

The event normally follows within milliseconds. Both waits allow for a busy host, because a wrong verdict restarts a
container that was stopped deliberately."""

KILL_MS = 500
"""Longest time between a `kill` event and a container's exit for the signal to count as the cause."""


class EndEvent(NamedTuple):
    """Container engine event that helps explain an exit: a kill, stop or cleanup."""

    at_ms: int
    """Time of the event, in Unix milliseconds."""
    action: str
    """Event type: `kill`, `stop` or `cleanup`."""
    signal: int | None
    """Signal number of a `kill` event; None if the engine doesn't report it, as with Podman."""


def end_event(event: Mapping[str, object], now_ms: int) -> EndEvent | None:
    """Parses a container engine's kill, stop or cleanup event; returns None for any other event."""
    action = str(event.get("Action") or event.get("status"))
    if action not in END_ACTIONS:
        return None
    at_ms = host_time_ms(event.get("timeNano"), 10**9) or now_ms
    attributes = mapping(mapping(event.get("Actor")).get("Attributes"))
    return EndEvent(at_ms, action, signal_number(attributes.get("signal")))


def ended_on_request(details: Mapping[str, object], events: Iterable[EndEvent]) -> bool:
    """Returns True if a container exited because of a stop or kill command, rather than by crashing."""
    state = mapping(details.get("State"))
    if state.get("OOMKilled"):
        return False
    started_ms = parse_time_ms(state.get("StartedAt")) or 0
    recent = [event for event in events if event.at_ms >= started_ms]
    # Podman 4 sends no stop event, but cleans up twice: as after every exit, and when `podman stop` finishes.
    if len(_cleanup_times_ms(state, recent)) > 1 or any(event.action == "stop" for event in recent):
        return True
    return any(_is_stop_request(event, details) for event in recent if event.action == "kill")


def _is_stop_request(kill: EndEvent, details: Mapping[str, object]) -> bool:
    """Returns True if a `kill` event was a request to stop the container.

    Other signals, such as SIGHUP for a reload, count only if the container died of that signal.
    """
    state = mapping(details.get("State"))
    killed_by = _fatal_signal(state.get("ExitCode"))
    if kill.signal is None:  # Podman doesn't report the signal, so the timing decides
        ended_ms = parse_time_ms(state.get("FinishedAt")) or 0
        return killed_by != 0 and abs(kill.at_ms - ended_ms) < KILL_MS
    stop_signal = signal_number(mapping(details.get("Config")).get("StopSignal")) or signal.SIGTERM
    return kill.signal in (*ENDING_SIGNALS, stop_signal, killed_by)


def looks_like_requested_stop(state: Mapping[str, object], policy: str) -> bool:
    """Guesses, without events, whether an exited container was stopped on request.

    Docker keeps only 256 events, and loses them when it restarts. Two signs remain: `docker stop` sends SIGKILL to a
    program that ignores SIGTERM, and Docker would have restarted a crashed `always` or `unless-stopped` container.
    """
    if state.get("OOMKilled") or state.get("Error") or state.get("Status") == "dead":
        return False
    return state.get("ExitCode") == 128 + signal.SIGKILL or policy in ("always", "unless-stopped")


def is_podman_exit_pending(state: Mapping[str, object], events: Iterable[EndEvent], now_ms: int) -> bool:
    """Returns True if Podman may still restart an exited container, or report that the exit was a requested stop."""
    ended_ms = parse_time_ms(state.get("FinishedAt")) or 0
    cleanups = _cleanup_times_ms(state, events)
    if not cleanups:
        return now_ms - ended_ms < FIRST_CLEANUP_MS
    return len(cleanups) == 1 and now_ms - cleanups[0] < SECOND_CLEANUP_MS


def _cleanup_times_ms(state: Mapping[str, object], events: Iterable[EndEvent]) -> list[int]:
    ended_ms = parse_time_ms(state.get("FinishedAt")) or 0
    return [event.at_ms for event in events if event.action == "cleanup" and event.at_ms >= ended_ms]


def signal_number(value: object) -> int | None:
    """Returns the number of a signal given as `15`, `"15"`, `"SIGTERM"` or `"TERM"`; None for anything else."""
    text = str(value or "").upper()
    if text.isdecimal():
        return int(text)
    name = text if text.startswith("SIG") else f"SIG{text}"
    return int(signal.Signals[name]) if name in signal.Signals.__members__ else None


# --- times

_TIME = re.compile(r"^(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(\.\d+)?(Z|[+-]\d\d:?\d\d)$")


def parse_time_ms(text: object) -> int | None:
    """Parses an engine's RFC 3339 timestamp to Unix milliseconds.

    Returns None for invalid input, and for Go's zero time (the year 1), which means "never".
    """
    match = _TIME.match(text) if isinstance(text, str) else None
    if match is None:
        return None
    date_time, fraction, zone = match.groups()
    if date_time.startswith("0001"):
        return None
    if zone == "Z":
        zone = "+00:00"

    try:
        at_s = datetime.fromisoformat(date_time + zone).timestamp()
    except ValueError:
        return None
    return round(at_s * 1000) + round(float(fraction or 0) * 1000)
