"""Rows as they are said: nothing that only eyes read, and no figure without its name."""

import pytest

from agent.protocol.lists.nodes import ListedNode
from agent.views.drawing.plain_text import describe_meshes, row_sentence, spoken_lines, without_signs


def test_row_sentence_names_figures_and_omits_unknown_ones() -> None:
    keys = ["name", "state", "cpu", "mem", "rtt", "notes"]
    cells = ["web", "◐ degraded 3m", "▂▃▅▇ 98%", "–", "1.5ms", "⚑ lease"]
    assert row_sentence(keys, cells) == "web: degraded 3m, cpu 98%, round trip 1.5ms, lease"
    assert row_sentence(["name", "cpu"], ["web", "–"]) == "web"


@pytest.mark.parametrize(
    ("seen", "printed"),
    [
        ("● alive 2d", "alive 2d"),
        ("━━━╸── 41%", "41%"),
        ("●3 ◐1", "3 alive 1 degraded"),
        ("joining → alive", "joining to alive"),
        ("café 東京 x_y", "café 東京 x_y"),
    ],
)
def test_signs_are_left_out_and_words_of_any_language_stay(seen: str, printed: str) -> None:
    assert without_signs(seen) == printed


def test_each_mesh_is_counted_by_state() -> None:
    states = {"a": "alive", "b": "degraded", "c": "dead", "d": "alive", "e": None}
    rows = [{"mesh": "lab" if name > "c" else "alpha", "state": state} for name, state in states.items()]
    assert describe_meshes(map(ListedNode.decode, rows)) == [
        "mesh alpha: 3 nodes, 1 alive, 1 degraded, 1 dead",
        "mesh lab: 2 nodes, 1 alive, 1 unseen",
    ]
    assert describe_meshes([]) == ["no nodes"]


def test_state_and_reason_are_said_before_the_figures() -> None:
    row = row_sentence(["name", "cpu", "state", "reason"], ["web", "98%", "dead 3m", "no answer"])
    assert row == "web: dead 3m, no answer, cpu 98%"


def test_graphs_rules_and_signs_of_a_command_are_not_read_out() -> None:
    seen = """\
 daemons ─────────────
 ✕ crasher  crash looping  2m  –
 cpu  ━━━━──── 41%
 CPU  41% last, 98% peak
100%│
 50%│⣿⣿⣀⣀
    ╰──────┬───────┬
           14:52   14:53
  NAME   TOTAL
  14:53  7"""
    assert list(spoken_lines(seen.splitlines())) == [
        "daemons", "crasher crash looping 2m –", "cpu 41%", " CPU  41% last, 98% peak", "  NAME   TOTAL", "  14:53  7",
    ]  # fmt: skip
