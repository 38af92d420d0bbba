"""Applies the recipe "A fleet column" of CONTRIBUTING.md to a copy of the code, and looks for the new column."""

import json
import re
from pathlib import Path

import pytest

from tests.fleet.harness import ROOT, Fleet, copy_code
from tests.fleet.terminal import Terminal
from tests.fleet.test_upgrade import run_released_qd
from tests.stored.releases import argv, environment

pytestmark = pytest.mark.fleet


def append_to_tuple(path: Path, name: str, item: str) -> None:
    text = path.read_text()
    end = text.index("\n)", text.index(f"\n{name} = ("))
    path.write_text(f"{text[:end]}\n{item}{text[end:]}")


@pytest.fixture
def code(tmp_path: Path) -> Path:
    recipe = (ROOT / "CONTRIBUTING.md").read_text().split("### A fleet column")[1].split("\n### ")[0]
    (table, table_path), *orders = re.findall(r"`([A-Z_]+)` in `(\S+\.py)`", recipe)
    [row] = re.findall(r"```python\n(.*?)```", recipe, re.DOTALL)

    code = copy_code(tmp_path / "code")
    append_to_tuple(code / table_path, table, row)
    for name, path in orders:
        append_to_tuple(code / path, name, '"zone",')
    return code


def test_new_column_is_in_both_commands_in_filters_and_on_the_dashboard(code: Path, fleet: Fleet) -> None:
    agent = fleet.agent("a")
    agent.argv += ["--tag", "zone=attic"]
    agent.start().wait("node.ready")

    def qd(*arguments: str) -> str:
        return run_released_qd(code, fleet, *arguments, "--via", "a").stdout

    for output in (qd("nodes"), qd("view", "fleet zone:attic")):
        headings, row, *_ = output.splitlines()
        assert row.index("attic") == headings.index("ZONE") > headings.index("SEEN")
    assert json.loads(qd("view", "fleet zone:cellar", "--json")) == []

    console = argv("tui.cli", "console", "--attach", fleet.addr(agent))
    with Terminal(console, environment(code, fleet.home), 250) as terminal:
        terminal.shows("ZONE", "attic", timeout_s=60)
