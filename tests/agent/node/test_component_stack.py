"""Parts of a node are closed in the reverse order, and one that fails is reported and stops no other."""

import asyncio
import io

import pytest

from agent.node.component_stack import ComponentStack
from agent.system.runtime.event_log import EventLog, LineWriter


class Recorder:
    """Part that notes its name when it is closed."""

    def __init__(self, closed: list[str], name: str) -> None:
        self._closed, self._name = closed, name

    def close(self) -> None:
        self._closed.append(self._name)


class SlowRecorder(Recorder):
    async def close(self) -> None:  # type: ignore[override]
        await asyncio.sleep(0)
        super().close()


class Broken:
    async def close(self) -> None:
        raise OSError("disk gone")


def test_part_that_fails_to_close_is_an_event_and_all_others_are_closed() -> None:
    closed: list[str] = []
    stderr = io.BytesIO()
    events = EventLog("web1", 1, "lab", writer=(writer := LineWriter(stderr)))

    async def run() -> None:
        async with ComponentStack() as stack:
            stack.add_log(events, writer)
            stack.add(Recorder(closed, "journal"))
            stack.add(Broken())
            stack.add(SlowRecorder(closed, "listener"))

    asyncio.run(run())
    assert closed == ["listener", "journal"]
    (event,) = events.recent()
    assert (event["kind"], event["part"]) == ("node.close_failed", "Broken")
    assert b"Broken: OSError: disk gone" in stderr.getvalue()


def test_part_that_outlives_the_event_log_is_reported_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    events = EventLog("web1", 1, "lab")

    async def run() -> None:
        async with ComponentStack() as stack:
            stack.add(Broken())
            stack.add_log(events, LineWriter(io.BytesIO()))

    asyncio.run(run())
    assert capsys.readouterr().err == "qd: closing Broken: OSError: disk gone\n"
    assert list(events.recent()) == []


def test_error_of_the_start_is_raised_after_all_parts_are_closed() -> None:
    closed: list[str] = []

    async def run() -> None:
        async with ComponentStack() as stack:
            stack.add(Recorder(closed, "journal"))
            stack.add(Broken())
            raise LookupError("port in use")

    with pytest.raises(LookupError):
        asyncio.run(run())
    assert closed == ["journal"]
