"""Tests of `qd run` against an agent with fixed answers."""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from agent.system.home import Home
from discovery.errors import Refused, Unreachable
from tests.tui.cli.run_qd import Qd
from tests.tui.fake_agent import CannedAgent


class Runner(CannedAgent):
    """A fake agent that is being updated at first, and then loses the connection in the middle of a command."""

    def __init__(self, home: Home) -> None:
        super().__init__(home, "alpha.gateway.aaaaaa")
        self.asked: list[tuple[str, Any]] = []
        self.more_methods = {"run": self._run, "run_resume": self._resume}
        self.token: str | None = "secret"
        self.end: dict[str, Any] = {"result": "done", "status": 0, "took_ms": 1}

    async def _run(self, link: Any, params) -> AsyncIterator[Any]:
        self.asked.append(("run", None))
        if len(self.asked) == 1:
            raise Refused("in_update", f"{self.name} is updating; try again when it is back")
        yield {"begun": True} | ({} if self.token is None else {"token": self.token})
        yield {"out": b"one\n", "at": 9}
        raise Unreachable("the link is closed")

    async def _resume(self, link: Any, params) -> AsyncIterator[Any]:
        self.asked.append(("resume", (params["token"], params["at"])))
        yield {"begun": True}
        yield {"out": b"two\n", "at": 18}
        yield self.end


@pytest.fixture
def runner(home: Home) -> Iterator[Runner]:
    with Runner(home) as running:
        yield running


def test_command_waits_for_an_update_and_is_read_on_after_a_lost_connection(runner: Runner, qd: Qd) -> None:
    assert qd("run", runner.name, "--", "x") == 0
    assert qd.out == f"{runner.name}:\n  one\n  two\n"
    assert runner.asked == [("run", None), ("run", None), ("resume", ("secret", 9))]


def test_outcome_on_a_node_of_an_earlier_build_is_unknown_after_a_lost_connection(
    runner: Runner, qd: Qd
) -> None:
    runner.token = None
    assert qd("run", runner.name, "--", "x") == 3
    assert "unreachable: the link is closed; the outcome is unknown" in qd.out


def test_reason_of_a_command_that_was_ended_is_shown(runner: Runner, qd: Qd) -> None:
    reason = "ended with its host or from outside; its outcome is unknown"
    runner.end = {"result": "unreachable", "status": None, "code": "interrupted", "reason": reason}
    assert qd("run", runner.name, "--", "x") == 3
    assert f"{runner.name}: unreachable: {reason} (interrupted)" in qd.out
