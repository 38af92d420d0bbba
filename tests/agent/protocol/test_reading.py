"""The last good answer of a source, and its failures."""

import pytest

from agent.protocol.lists.listing import UnreadSource
from agent.protocol.reading import Reading
from discovery.errors import Refused, Unreachable


def test_failure_keeps_the_value_and_its_start_until_the_next_good_answer() -> None:
    now_s = 0.0
    reading = Reading("systemd", "", lambda: now_s)
    reading.succeed("rows")
    for _ in range(3):
        now_s += 10
        with reading.attempt():
            raise TimeoutError
    assert reading.value == "rows"
    assert reading.unread() == [UnreadSource("systemd", "systemd: no answer in time", 20_000, 30_000)]
    reading.succeed("new")
    assert reading.unread() == []


@pytest.mark.parametrize(
    ("has_answered", "error", "is_absent"),
    [
        (False, Refused("failed", "no"), True),
        (True, Refused("failed", "no"), False),
        (False, Unreachable("no"), False),
    ],
)
def test_source_is_absent_only_if_it_refuses_and_never_answered(
    has_answered: bool, error: Exception, is_absent: bool
) -> None:
    reading = Reading("systemd", 0)
    if has_answered:
        reading.succeed(1)
    with reading.attempt():
        raise error
    assert [each.is_absent for each in reading.unread()] == [is_absent]
