"""Tests of suggestions for typing mistakes in searches."""

import pytest

from agent.protocol.lists.nodes import ListedNode
from agent.views.registry import VIEWS, parse_locator
from tests.tui.console.fake_nodes import fleet
from tui.model.user_input.did_you_mean import suggest, suggest_correction, suggest_node


@pytest.mark.parametrize(
    ("typed", "right"),
    [
        ("wbe1", "web1"),
        ("Web2", None),
        ("wen1", "web1"),
        ("db", None),
        ("", None),
        ("mail.exmaple", "Mail.example"),
    ],
)
def test_suggestion_is_the_nearest_known_word(typed: str, right: str | None) -> None:
    assert suggest(typed, ["web1", "web2", "Mail.example", ""]) == right


@pytest.mark.parametrize(
    ("typed", "hint"),
    [
        ("root@web-1", "did you mean web-1?"),
        ("10.0.0.5", "did you mean web-1?"),
        ("wbe-1", "did you mean web-1?"),
        ("web-1,web-2", "separate names with spaces"),
        ("web-*", "a filter selects several nodes, such as node:web-"),
        ("all", "`all` selects every host, but only in commands that take several"),
        ("mail", ""),
    ],
)
def test_name_of_no_node_gets_a_hint(typed: str, hint: str) -> None:
    assert (
        suggest_node(typed, [ListedNode.decode({"name": "web-1", "host": "web-1", "addr": "10.0.0.5:7420"})])
        == hint
    )


@pytest.mark.parametrize(
    ("line", "right"),
    [
        ("fleeet", "fleet"),
        ("fleet state:degradd", "degraded"),
        ("fleet kind:brokr", "broker"),
        ("fleet comptue", "compute"),
        ("fleet broker tag.zone=c", None),
        ("fleet state:leaving", None),
        ("fleet nothing-like-it", None),
        ("fleet broker cpu>99", None),
    ],
)
def test_locator_that_finds_nothing_is_corrected_where_a_word_is_alike(line: str, right: str | None) -> None:
    locator = parse_locator(line)
    printed = suggest_correction(VIEWS["fleet"], fleet(), locator)
    assert VIEWS["fleet"].select_documents(fleet(), locator) == []
    assert (printed or "").endswith(f"; did you mean {right}?") if right else printed is None
