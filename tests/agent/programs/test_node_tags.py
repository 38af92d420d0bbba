"""Tests of the tags of a node: what was changed while it ran counts after a restart, unless it is started with others."""

from __future__ import annotations

import pytest

from agent.programs.node_tags import Change, merge_tags


@pytest.mark.parametrize(
    ("given", "changes", "tags"),
    [
        ({"zone": "a"}, {}, {"zone": "a"}),
        ({"zone": "a"}, {"role": (None, "db")}, {"zone": "a", "role": "db"}),
        ({"zone": "a"}, {"zone": ("a", "b")}, {"zone": "b"}),
        ({"zone": "a"}, {"zone": ("a", None)}, {}),
        ({"zone": "c"}, {"zone": ("a", "b")}, {"zone": "c"}),
        ({"zone": "c"}, {"zone": ("a", None)}, {"zone": "c"}),
        ({}, {"zone": ("a", "b")}, {}),
        ({"role": "web"}, {"role": (None, "db")}, {"role": "web"}),
    ],
)
def test_change_counts_until_the_node_is_started_with_another_value(
    given: dict[str, str], changes: dict[str, Change], tags: dict[str, str]
) -> None:
    assert merge_tags(given, changes) == tags
