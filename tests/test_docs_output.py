"""All output in the guides comes from `make guide-output`. tests/hosts/test_guide_output.py checks that it is current."""

import re

import pytest

from tests.hosts.guide_output.block import COLUMNS, GUIDES, Block
from tests.hosts.guide_output.scenario import BLOCKS
from tests.manual import TEXTS

PAGES = {page.stem: text for page, text in TEXTS.items() if page.parent == GUIDES}
FENCE = re.compile(r"```(\w*)\n([^\n]*)\n.*?```", re.DOTALL)
COMMAND = re.compile(
    r"(qd|uv|ssh|ssh-keygen|usermod|echo|make|docker|systemctl|journalctl|curl|cp|python3|head|\w+\.sh)( |$)"
)
CONFIGURATION = re.compile(r"\[|#!|\w+ ?=|\w+:$|\S+ \{$|Match |0 3 \* ")


@pytest.mark.parametrize("page", PAGES)
def test_fenced_output_is_in_the_scenario(page: str) -> None:
    titles = [title for language, title in FENCE.findall(PAGES[page]) if language not in ("toml", "yaml")]
    assert sorted(titles) == sorted(block.title for block in BLOCKS if block.page == page)


@pytest.mark.parametrize("page", PAGES)
def test_indented_block_is_a_command_or_configuration(page: str) -> None:
    first_lines = re.findall(r"^\S.*\n\n    +(.*)", FENCE.sub("fence", PAGES[page]), re.MULTILINE)
    assert [line for line in first_lines if not COMMAND.match(line) and not CONFIGURATION.match(line)] == []


def test_output_is_recorded_and_short() -> None:
    for block in BLOCKS:
        lines = block.read().splitlines()
        assert 1 <= len(lines) <= 12, block
        assert max(map(len, lines)) <= COLUMNS, block


def test_excerpt_marks_each_omission_once() -> None:
    block = Block("disks", "$ qd disks", keep="NODE|db-1")
    assert block.excerpt("NODE\nweb-1\nweb-2\ndb-1\n") == "NODE\n…\ndb-1\n"


def test_excerpt_omits_whole_columns() -> None:
    block = Block("disks", "$ qd disks", cut_at="USED")
    assert block.excerpt("NODE   USED  TYPE\nweb-1   10%  ext4\n") == "NODE  …\nweb-1\n"


@pytest.mark.parametrize(
    ("other", "is_same"),
    [
        ("web-1  up   2m  1.2 GiB  2027-03-04 10:00:00", True),
        ("web-1 up 59s – 2026-12-24 15:20:08", True),
        ("web-2 up 59s 900.0 MiB 2026-12-24 15:20:08", False),
        ("web-1 down 59s 900.0 MiB 2026-12-24 15:20:08", False),
        ("web-1 up 59s 2026-12-24 15:20:08", False),
    ],
)
def test_comparison_ignores_only_volatile_values(other: str, is_same: bool) -> None:
    stable_text = Block("checks", "$ qd checks").stable_text
    assert (stable_text(other) == stable_text("web-1 up 59s 900.0 MiB 2026-12-24 15:20:08")) is is_same
