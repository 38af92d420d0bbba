"""Tests that jobs, orders and specs are found by a part of their ids."""

import pytest

from discovery.errors import Refused
from tui.ops.find_by_id import find_id

IDS = ("01K5AAAA", "01K5AABB", "01K6CCBB", "01K5")


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("01K5AAAA", 0),
        ("01k6", 2),
        ("aaaa", 0),
        ("01K5", 3),
        ("BB", "ambiguous"),
        ("", "unknown"),
        ("K6", "unknown"),
    ],
)
def test_id_is_found_by_its_beginning_or_end_and_an_exact_one_wins(text: str, found: int | str) -> None:
    if isinstance(found, int):
        assert find_id(text, IDS, "job", "qd jobs") == IDS[found]
        return
    with pytest.raises(Refused) as refused:
        find_id(text, IDS, "job", "qd jobs")
    assert refused.value.code == found
