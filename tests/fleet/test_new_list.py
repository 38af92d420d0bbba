"""A list is added to a copy of the code in the way of CONTRIBUTING.md, and is then found wherever lists are."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.fleet import calm_agent
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import ROOT, Agent, Fleet, copy_code
from tests.fleet.terminal import Terminal
from tests.fleet.test_metrics import fetch
from tests.fleet.test_ssh_console import run_over_ssh
from tests.fleet.test_upgrade import released_agent, run_released_qd
from tests.needs import need
from tests.stored.releases import argv, environment
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

NEW_FILES = {
    "agent/protocol/lists/toys.py": """
from typing import Annotated
from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, Node, NodeId
from agent.protocol.lists.problem import BuiltinAlert, Rank, Problem, Watch

class ListedToy(Listed, frozen=True, kw_only=True):
    node: Node = None
    name: Annotated[str, Doc("what it is")]
    state: Annotated[str, Doc("how it is", choices=("whole", "broken"))]
    size_bytes: Annotated[int, Doc("room that it takes")]
    hiding_place: Annotated[str | None, Doc("where it is kept", "operate")] = None
    node_id: NodeId = None
    mesh: Mesh = None

def toy_problems(toy):
    if toy.state == "broken":
        yield Problem(toy.name, toy.node, toy.node_id, Rank.FAILING, "broken", "its string tore", more="qd toys")

TOYS = ListSpec(
    "toys", ListedToy, "the toys of all hosts", identity=("node_id", "name"), for_alerts=True,
    watch=Watch(toy_problems, (BuiltinAlert("toy broken", "toys state:broken"),)),
)
""",
    "agent/host/toys.py": """
import os
from agent.protocol.lists.listing import Report
from agent.protocol.lists.toys import ListedToy

async def read_toys(query):
    ball = ListedToy(name="ball", state="whole", size_bytes=2048, hiding_place="attic")
    state = "whole" if os.path.exists(os.environ.get("MENDED", "")) else "broken"
    return Report([ball, ListedToy(name="kite", state=state, size_bytes=5)], ["the cellar is locked"])
""",
}
NEW_LINES = {
    "agent/protocol/lists/__init__.py": ("        DAEMONS,\n", "        TOYS,\n"),
    "agent/node/served_lists.py": ("    serve(DAEMONS", "    serve(TOYS, read_toys)\n"),
    "tui/cli/commands/monitor/simple_lists.py": ("hardware = list_command(", "toys = list_command(TOYS)\n"),
    "tui/cli/program.py": (
        '    "top": (',
        '    "toys": ("tui.cli.commands.monitor.simple_lists:toys", "List toys."),\n',
    ),
}
"""File → a text in it, and the line that is put in front of that."""
IMPORTS = {"TOYS": "agent.protocol.lists.toys", "read_toys": "agent.host.toys"}


class Toys(NamedTuple):
    """Nodes `a` and `b` have the list. `old` runs the code as it is."""

    code: Path
    fleet: Fleet
    a: Agent

    def qd(self, *words: str) -> subprocess.CompletedProcess[str]:
        return run_released_qd(self.code, self.fleet, *words)

    def console(self, *words: str) -> Terminal:
        return Terminal(argv("tui.cli", *words), environment(self.code, self.fleet.home))


@pytest.fixture(scope="module")
def toys(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Toys]:
    code = copy_code(tmp_path_factory.mktemp("code"))
    for name, text in NEW_FILES.items():
        (code / name).write_text(text)
    for name, (before, line) in NEW_LINES.items():
        text = (code / name).read_text()
        assert text.count(before) == 1, name
        imports = "".join(
            f"from {module} import {what}\n" for what, module in IMPORTS.items() if what in line
        )
        (code / name).write_text(
            text.replace(before, line + before).replace("\nfrom ", f"\n{imports}from ", 1)
        )
    with Fleet(tmp_path_factory.mktemp("toys") / "home") as fleet:
        fleet.init()
        agents = [released_agent(fleet, name, code) for name in ("a", "b")]
        for agent in agents:
            agent.argv += ["--metrics", "0"]
            agent.start()
        fleet.converged([*agents, fleet.agent("old").start()])
        yield Toys(code, fleet, agents[0])


def test_command_prints_the_rows_of_all_nodes_and_says_what_is_missing(toys: Toys) -> None:
    done = toys.qd("toys", "--via", "a")
    head, *rows = (line.split() for line in done.stdout.splitlines())
    assert head == ["NODE", "NAME", "STATE", "SIZE", "HIDING", "PLACE"] and len(rows) == 4
    assert ["b", "ball", "whole", "2.0", "KiB", "attic"] in rows
    assert "a, b: the cellar is locked" in done.stderr and "old runs another version" in done.stderr
    ball, _ = json.loads(toys.qd("toys", "b", "--via", "a", "--json").stdout)
    assert list(ball) == ["node", "name", "state", "size_bytes", "hiding_place", "node_id", "mesh"]
    assert (ball["node"], ball["mesh"]) == ("b", "alpha")


def test_view_filters_and_sorts_by_its_fields(toys: Toys) -> None:
    found = json.loads(toys.qd("view", "toys size>1000 sort:-node", "--via", "a", "--json").stdout)
    assert [(row["node"], row["name"]) for row in found] == [("b", "ball"), ("a", "ball")]


def test_field_is_null_below_its_role(toys: Toys, tmp_path: Path) -> None:
    need("ssh-keygen")
    key = tmp_path / "observer"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    assert (
        toys.fleet.qd("operators", "grant", f"{key}.pub", "--role", "observe", "--via", "a").returncode == 0
    )
    elsewhere = (
        "--home",
        str(tmp_path / "home"),
        "--via",
        toys.fleet.addr(toys.a),
        "--operator-key",
        str(key),
    )
    found = json.loads(toys.qd("toys", "--json", *elsewhere).stdout)
    assert len(found) == 4 and {row["hiding_place"] for row in found} == {None}


def test_console_over_ssh_has_the_command(toys: Toys) -> None:
    need("ssh")
    status, out, _ = run_over_ssh(toys.a, "toys")
    assert status == 0 and out.count("kite") == 2


def test_console_shows_it_live_and_from_an_incident_file(toys: Toys, tmp_path: Path) -> None:
    file = str(tmp_path / "toys.incident")
    assert toys.qd("incident", "--since", "5m", "-o", file, "--via", "a").returncode == 0
    with toys.console("console", "toys", "--attach", toys.fleet.addr(toys.a)) as terminal:
        terminal.shows("Toys 4", "kite", "the cellar is locked", timeout_s=60)
    with toys.console("incident", "open", file) as terminal:
        terminal.shows("WHAT HAPPENED", "as of")
        terminal.keys(":", "toys", "Enter")
        terminal.shows("Toys 4", "attic")


def test_reference_has_its_keys_and_columns(toys: Toys) -> None:
    shutil.copytree(ROOT / "docs", toys.code / "docs")
    shutil.copy(ROOT / "demo_fleet.py", toys.code)
    env = environment(toys.code, toys.fleet.home)
    subprocess.run(
        [sys.executable, toys.code / "docs/reference.py"], env=env, check=True, capture_output=True
    )
    text = "".join(page.read_text() for page in toys.code.glob("docs/reference/*.md"))
    assert "| `size_bytes` | room that it takes |" in text
    assert "| `state` | how it is: `whole`, `broken` |" in text
    assert "- text: `node`, `name`, `hiding_place`\n- keyword: `state`" in text


def test_status_doctor_and_status_page_name_its_trouble(toys: Toys) -> None:
    status = toys.qd("status", "--via", "a")
    assert status.returncode == 1 and "kite on a, b broken: its string tore" in status.stdout
    assert (
        "kite on b is broken: its string tore; `qd toys` shows more" in toys.qd("doctor", "--via", "a").stdout
    )
    page = fetch(toys.a.wait("metrics.ready")["addr"], "/")
    assert '<b>kite on b</b> <span class="state">broken</span>' in page and "string" not in page
    assert page.count('<path class="cpu"') == 3


def test_first_screen_and_page_of_the_host_name_its_trouble(toys: Toys) -> None:
    with toys.console("console", "fleet name=b", "--attach", toys.fleet.addr(toys.a)) as terminal:
        terminal.shows("a, b", "kite broken", "its string tore", timeout_s=60)
        terminal.keys("Enter")
        terminal.shows("› b", "✕ kite broken", "its string tore")


def test_its_built_in_alert_rings_after_an_announcement(toys: Toys, fleet: Fleet, tmp_path: Path) -> None:
    for name in ("sender", "other"):  # the one that has run longest sends, and asks only after news
        agent = released_agent(fleet, name, toys.code)
        flags = agent.argv[len(argv("agent.cli")) :]
        agent.argv = [sys.executable, "-P", calm_agent.__file__, str(tmp_path), *flags]
        agent.env["MENDED"] = str(tmp_path / name)
        (tmp_path / name).touch()
        agent.start().wait("node.ready")
    fleet.converged(list(fleet.agents.values()))
    with AlertReceiver() as phone:
        (tmp_path / "spec.toml").write_text(f'[[alert]]\nname = "toy broken"\nto = ["{phone.url}"]\n')
        done = run_released_qd(toys.code, fleet, "apply", str(tmp_path / "spec.toml"), "--yes")
        assert done.returncode == 0, done.stderr
        wait_until((tmp_path / "calm").exists, "the sender stops asking", 120)
        (tmp_path / "other").unlink()
        message = phone.wait("kite on other is broken\nReason: its string tore")
        assert message["title"] == "toy broken: kite on other"
        (tmp_path / "other").touch()
        phone.wait("kite on other: resolved after", "over")
