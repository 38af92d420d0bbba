"""Present trouble of a node, and when it began."""

from typing import Any

from agent.host.changes.problem_start import PAUSE_MS, problem_began_ms

NOW_MS = 100_000_000


def daemon(state: str = "running", health: str | None = None, age_ms: int = 500) -> dict[str, Any]:
    return {"name": "web", "state": state, "health": health, "age_ms": age_ms}


def failure(at_ms: int, source: str = "daemon", target: str = "web") -> dict[str, Any]:
    return {"at_ms": at_ms, "source": source, "action": None, "target": target}


def test_node_without_present_trouble_is_well() -> None:
    assert problem_began_ms([], [], NOW_MS) is None
    assert problem_began_ms([daemon(health="healthy")], [failure(NOW_MS - 3_600_000)], NOW_MS) is None


def test_crash_loop_began_with_its_first_crash() -> None:
    crashes = [
        failure(NOW_MS - 3 * PAUSE_MS),
        *(failure(NOW_MS - minutes * 60_000) for minutes in (20, 10, 1)),
    ]
    assert problem_began_ms([daemon("crash_looping")], crashes, NOW_MS) == NOW_MS - 1_200_000
    assert problem_began_ms([daemon("running")], crashes, NOW_MS) == NOW_MS - 1_200_000


def test_latest_of_several_troubles_counts() -> None:
    old = failure(NOW_MS - 50_000_000, "unit", "backup.service")
    assert problem_began_ms([], [old], NOW_MS) == NOW_MS - 50_000_000
    assert problem_began_ms([daemon(health="unhealthy", age_ms=7_000)], [old], NOW_MS) == NOW_MS - 7_000
