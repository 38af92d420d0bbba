"""Tests that a deadline passes at its time, whatever happens to clocks, agent and host."""

from hypothesis import given
from hypothesis import strategies as st

from agent.system.clocks.deadline import Clocks, Deadline

START = Clocks("first", 50_000, 1_800_000_000_000)


def test_wall_clock_that_jumps_changes_nothing_until_the_next_boot() -> None:
    deadline = Deadline.after(10_000, START)
    assert deadline.left_ms(START._replace(wall_ms=0)) == 10_000
    assert deadline.left_ms(START._replace(boottime_ms=57_000, wall_ms=2**50)) == 3_000
    assert deadline.left_ms(START._replace(boottime_ms=61_000, wall_ms=0)) == 0


def test_time_passes_while_the_host_is_off() -> None:
    deadline = Deadline.after(10_000, START)
    after_boot = Clocks("second", 1_000, START.wall_ms + 4_000)
    assert deadline.left_ms(after_boot) == 6_000
    assert deadline.left_ms(after_boot._replace(wall_ms=START.wall_ms + 3_600_000)) == 0
    kept = deadline.renewed(after_boot)
    assert kept.left_ms(Clocks("second", 3_000, 0)) == 4_000


@given(
    st.lists(
        st.tuples(st.integers(0, 5_000), st.booleans(), st.integers(-(10**9), 10**9)), min_size=1, max_size=20
    )
)
def test_time_left_never_grows(steps: list[tuple[int, bool, int]]) -> None:
    now = START
    deadline = Deadline.after(60_000, now)
    left_ms = deadline.left_ms(now)
    for passed_ms, boots, clock_set_by_ms in steps:
        now = Clocks(now.boot, now.boottime_ms + passed_ms, now.wall_ms + passed_ms + clock_set_by_ms)
        if boots:
            now = now._replace(boot=f"{now.boot}+", boottime_ms=0)
        assert 0 <= deadline.left_ms(now) <= left_ms
        deadline = deadline.renewed(now)
        left_ms = deadline.left_ms(now)
