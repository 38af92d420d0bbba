"""State, health and end of a container, by the inspection of its engine."""

from typing import Any

import pytest

from agent.host.services.containers.container_state import (
    EndEvent,
    container_health,
    container_state,
    end_event,
    ended_on_request,
    is_podman_exit_pending,
    parse_time_ms,
    read_health_check,
)
from agent.protocol.daemon_health import DaemonHealth


@pytest.mark.parametrize(
    ("reported", "state", "reason", "bad"),
    [
        ({"Status": "running"}, "running", None, False),
        ({"Status": "paused", "Running": True}, "running", "paused on its host", False),
        (
            {"Status": "running", "Health": {"Status": "unhealthy"}},
            "running",
            "its health check fails",
            False,
        ),
        ({"Status": "exited", "ExitCode": 0}, "stopped", "ended", False),
        ({"Status": "exited", "ExitCode": 3}, "failed", "exit status 3", True),
        ({"Status": "exited", "ExitCode": 137}, "failed", "killed by SIGKILL", True),
        ({"Status": "exited", "ExitCode": 137, "OOMKilled": True}, "failed", "killed: out of memory", True),
        ({"Status": "exited", "ExitCode": 143}, "stopped", "killed by SIGTERM", False),
        ({"Status": "restarting", "ExitCode": 1}, "restarting", "exit status 1", True),
        ({"Status": "created", "ExitCode": 0}, "stopped", "was never started", False),
        (
            {"Status": "exited", "ExitCode": 127, "Error": "no such file\nmore"},
            "failed",
            "no such file more",
            True,
        ),
    ],
)
def test_container_state_follows_from_its_inspection(
    reported: dict[str, Any], state: str, reason: str | None, bad: bool
) -> None:
    assert container_state({"FinishedAt": "2026-01-01T00:00:00Z", **reported}) == (state, reason, bad)


@pytest.mark.parametrize(
    ("health", "shown"),
    [
        (None, None),
        ({"Status": "none"}, None),
        ({"Status": "starting", "Log": []}, None),
        ({"Status": "healthy"}, (DaemonHealth.HEALTHY, "")),
        (
            {"Status": "unhealthy", "Log": [{"Output": "old"}, {"Output": "\x1b[0mcurl:\n no answer\n\n"}]},
            (DaemonHealth.UNHEALTHY, "its health check fails: no answer"),
        ),
    ],
)
def test_container_health_is_that_of_its_own_check(health: Any, shown: Any) -> None:
    assert container_health({"Status": "running", "Health": health}) == shown


STARTED = "2026-01-02T03:04:05.5Z"
STARTED_MS = parse_time_ms(STARTED) or 0
ENDED = "2026-01-02T04:04:05.2Z"
ENDED_MS = parse_time_ms(ENDED) or 0


@pytest.mark.parametrize(
    ("action", "signal", "code", "on_request"),
    [
        ("stop", None, 1, True),
        ("kill", "15", 1, True),
        ("kill", "9", 137, True),
        ("kill", "1", 1, False),  # it read its settings again, and crashed later
        ("kill", "1", 129, True),
        ("kill", "10", 139, False),
        ("kill", "3", 0, True),  # its stop signal
        ("kill", None, 137, False),  # Podman does not name the signal: it was another one
        ("kill", None, 1, False),
        ("exec_die", None, 1, False),
    ],
)
def test_end_counts_as_requested_only_after_stop_or_ending_signal(
    action: str, signal: str | None, code: int, on_request: bool
) -> None:
    event = {"Action": action, "Actor": {"Attributes": {"signal": signal}}}
    state = {"StartedAt": STARTED, "FinishedAt": ENDED, "ExitCode": code}
    details = {"State": state, "Config": {"StopSignal": "SIGQUIT"}}
    found = end_event(event, ENDED_MS - 10_000)
    assert ended_on_request(details, [found] if found else []) is on_request


@pytest.mark.parametrize(("code", "on_request"), [(137, True), (143, True), (1, False)])
def test_signal_without_number_counts_if_it_killed_at_once(code: int, on_request: bool) -> None:
    details = {"State": {"StartedAt": STARTED, "FinishedAt": ENDED, "ExitCode": code}}
    assert ended_on_request(details, [EndEvent(ENDED_MS + 20, "kill", None)]) is on_request


def test_stop_before_last_start_and_lack_of_memory_are_no_request() -> None:
    details = {"State": {"StartedAt": STARTED, "ExitCode": 137}}
    assert not ended_on_request(details, [EndEvent(STARTED_MS - 1, "stop", None)])
    details["State"]["OOMKilled"] = True  # type: ignore[assignment]
    assert not ended_on_request(details, [EndEvent(STARTED_MS + 1, "kill", 15)])


@pytest.mark.parametrize(
    ("cleanups_ms", "now_ms", "undecided", "on_request"),
    [
        ([], 100, True, False),  # it may be restarted
        ([400], 500, True, False),
        ([400], 2000, True, False),  # a busy host
        ([400], 3400, False, False),
        ([400, 402], 410, False, True),
        ([-50, 400], 3400, False, False),  # the first one belongs to an earlier end
        ([], 10_000, False, False),
    ],
)
def test_podman_cleans_up_twice_after_stop(
    cleanups_ms: list[int], now_ms: int, undecided: bool, on_request: bool
) -> None:
    state = {"StartedAt": "2026-01-02T03:00:00Z", "FinishedAt": STARTED, "ExitCode": 137}
    events = [EndEvent(STARTED_MS + ms, "cleanup", None) for ms in cleanups_ms]
    assert ended_on_request({"State": state}, events) is on_request
    assert is_podman_exit_pending(state, events, STARTED_MS + now_ms) is undecided


@pytest.mark.parametrize(
    ("settings", "verdict_s"),
    [
        (None, 180),
        ({"Test": ["CMD", "true"], "Interval": 600 * 10**9, "Timeout": 0}, 1890),
        ({"StartPeriod": 900 * 10**9, "Interval": 5 * 10**9, "Timeout": 10**9, "Retries": 10}, 960),
    ],
)
def test_time_to_a_verdict_follows_the_settings_of_a_health_check(settings, verdict_s):
    details = {"State": {"Health": {"Status": "starting"}}, "Config": {"Healthcheck": settings}}
    assert read_health_check(details).verdict_ms == verdict_s * 1000
