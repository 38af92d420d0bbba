"""Tests which differences between a file and the spec history count as reverts."""

import pytest

from agent.spec.parser import read_spec
from tui.model.spec.spec_reverts import Revert, entries_of, find_reverts

SHOP = '[[check]]\nname = "shop"\nurl = "http://shop.test/"\n'
PAUSED = f"{SHOP}enabled = false\n"
HOST = '[[host]]\nignore_disks = ["/a"]\n'
ROUTE = '[[route]]\nto = ["dba"]\n'


def every(minutes: int) -> str:
    return f'{SHOP}every = "{minutes}m"\n'


@pytest.mark.parametrize(
    ("new", "history", "expected"),
    [
        (HOST, [SHOP + HOST, SHOP, ""], Revert("check shop", "removes", "added", 1)),
        (SHOP, ["", SHOP], Revert("check shop", "restores", "removed", 0)),
        (every(5), [PAUSED, SHOP], Revert("check shop", "reverts", "changed", 0)),
        (every(1), [every(3), every(2), every(1)], Revert("check shop", "reverts", "changed", 0)),
        ("", [ROUTE, ""], Revert("route to dba", "removes", "added", 0)),
        (ROUTE, [f'{ROUTE}{ROUTE}after = "5m"', ROUTE], Revert("route to dba", "reverts", "changed", 0)),
        (
            HOST.replace('"/a"', '"/a", "/mine"'),
            [HOST.replace('"/a"', '"/a", "/theirs"'), HOST],
            Revert("host entry for all hosts", "reverts", "changed", 0),
        ),
        pytest.param(every(9), [every(2), every(1), ""], None, id="new value"),
        pytest.param(SHOP + HOST, [SHOP, ""], None, id="new entry"),
        pytest.param("", [SHOP, SHOP], None, id="older than the history"),
    ],
)
def test_reverts(new: str, history: list[str], expected: Revert | None) -> None:
    wanted, *versions = (entries_of(read_spec(text, already_applied=True)) for text in (new, *history))
    assert [undone[0] for undone in find_reverts(wanted, versions)] == ([expected] if expected else [])
