"""Background tasks: none outlives its owner, each failure is reported once, and work that failed is started again."""

import asyncio

import pytest

from agent.system.runtime import tasks as tasks_module
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.tasks import PEER_ERRORS, Tasks, cause_text, next_pause_s
from discovery.errors import Unreachable
from tests.waiting import async_wait_until

Report = tuple[str, str, float | None]


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks_module.RESTART_BACKOFF_S, "initial", 0.001)


def collect_reports() -> list[Report]:
    """Returns a list that gets the part, the type of error and the pause of each report."""
    reports: list[Report] = []
    asyncio.get_running_loop().set_exception_handler(
        lambda _, d: reports.append((d["part"], type(d["exception"]).__name__, d["pause_s"]))
    )
    return reports


async def fail(why: Exception) -> None:
    raise why


def test_closed_owner_ends_its_tasks_and_reports_only_earlier_unexpected_failures() -> None:
    async def scenario() -> None:
        reports, tasks, cleaned = collect_reports(), Tasks("links", PEER_ERRORS), asyncio.Event()

        async def runs() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                cleaned.set()
                raise KeyError("at its end")

        tasks.spawn(fail(ValueError("full disk")))
        tasks.spawn(fail(Unreachable("gone")))
        await async_wait_until(lambda: len(tasks) == 0, step_s=0.001)
        other = tasks.of("alerts").keep_running(runs)
        await asyncio.sleep(0.01)
        await tasks.close()
        assert cleaned.is_set() and other.done() and reports == [("links", "ValueError", None)]

    asyncio.run(scenario())


def test_work_that_fails_in_any_way_starts_again_after_growing_pauses() -> None:
    async def scenario() -> None:
        reports, tasks = collect_reports(), Tasks("changes")

        async def work() -> None:
            if len(reports) == 0:
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail(ValueError()))
            elif len(reports) == 1:
                cancelled = asyncio.get_running_loop().create_future()
                cancelled.cancel()
                await cancelled
            elif len(reports) == 2:
                async with asyncio.timeout(0):
                    await asyncio.Event().wait()

        tasks.keep_running(work)
        await async_wait_until(lambda: len(tasks) == 0, step_s=0.001)
        assert reports == [
            ("changes", "ExceptionGroup", 0.001),
            ("changes", "CancelledError", 0.002),
            ("changes", "TimeoutError", 0.004),
        ]

    asyncio.run(scenario())


def test_subscriber_that_fails_gets_only_the_latest_news_again() -> None:
    async def scenario() -> None:
        reports, tasks, taken = collect_reports(), Tasks("alerts"), list[str]()

        def apply(spec: str) -> None:
            if len(reports) < 3:
                raise ValueError(spec)
            taken.append(spec)

        subscriber = tasks.retrying(apply)
        subscriber("old")
        subscriber("new")
        await async_wait_until(lambda: len(tasks) == 0, step_s=0.001)
        assert taken == ["new"] and [pause_s for *_, pause_s in reports] == [0.001, None, 0.002]

        reports.clear()
        subscriber("failed")
        reports *= 3
        subscriber("newer")
        await async_wait_until(lambda: len(tasks) == 0, step_s=0.001)
        assert taken == ["new", "newer"]

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("last_s", "ran_s", "wanted_s"), [(0, 0, 0.001), (4, 60, 8), (256, 0, 300), (300, 900, 0.001)]
)
def test_pause_doubles_to_a_limit_and_begins_anew_after_a_good_run(
    last_s: float, ran_s: float, wanted_s: float
) -> None:
    assert next_pause_s(last_s, ran_s) == wanted_s


def test_cause_is_one_short_line_of_text() -> None:
    assert cause_text(OSError("caf\udce9\n\x1bis odd")) == "OSError: caf\\xe9 is odd"
    assert cause_text(TimeoutError()) == "TimeoutError"
    assert len(cause_text(ValueError("x" * 9000))) == tasks_module.CAUSE_MAX


def test_first_stop_request_decides_how_a_node_ends() -> None:
    life = Shutdown()
    assert not life.stopping
    life.request_stop("update", "ops1", "01J")
    life.request_stop("signal", "SIGTERM")
    assert asyncio.run(life.wait()) == ("update", "ops1", "01J") and life.stopping and life.replacing
