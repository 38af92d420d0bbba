"""Agents of other homes on this host: known by their command line, reached by what may be read of them."""

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from msgspec.structs import replace

from agent.system.home import Home
from agent.system.home.other_agents import (
    AgentSocket,
    agent_sockets,
    is_agent,
    option_value,
    other_agents,
    starting_agent,
)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("/opt/quarterdeck/bin/python /opt/quarterdeck/bin/qd-agent --mesh lab", True),
        ("python3 /home/ops1/.local/bin/qd agent --mesh lab", True),
        ("python3 -m agent.cli --mesh lab", True),
        ("python3 -m tui.cli agent --mesh lab", True),
        ("python3 /home/ops1/.local/bin/qd nodes", False),
        ("vi qd-agent.md", False),
        ("ssh-agent", False),
        ("", False),
    ],
)
def test_agent_is_known_by_its_command_line(line: str, expected: bool) -> None:
    assert is_agent(line.split()) is expected


def test_option_is_read_in_both_forms() -> None:
    words = ["qd-agent", "--mesh", "lab", "--home=/srv/qd", "--port"]
    assert [option_value(words, name) for name in ("mesh", "home", "port", "kind")] == [
        "lab",
        "/srv/qd",
        None,
        None,
    ]


def test_agent_of_another_user_is_found_where_it_hears_and_listens() -> None:
    sockets = [
        AgentSocket("tcp", "127.0.0.1", 7420, 0),
        AgentSocket("udp", "127.0.0.1", 7420, 0),
        AgentSocket("tcp", "127.0.0.1", 8080, 0),
        AgentSocket("tcp", "127.0.0.1", 53, 0),
        AgentSocket("udp", "127.0.0.1", 53, 0),
        AgentSocket("tcp", "10.0.0.1", 7421, 1000),
        AgentSocket("udp", "10.0.0.1", 7421, 1000),
    ]
    assert agent_sockets(0, sockets) == {7420: "127.0.0.1"}
    assert agent_sockets(1000, sockets) == {7421: "10.0.0.1"}


@pytest.mark.real_time
def test_agent_of_another_home_is_named_with_the_option_that_reaches_it(tmp_path: Path) -> None:
    program = "import sys; print(flush=True); sys.stdin.read()"
    place = tmp_path / "home"
    words = [sys.executable, "-c", program, "qd-agent", "--mesh", "lab", "--home", str(place)]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        home = Home.open(place)
        home.run.mkdir(parents=True)
        home.config.mkdir()
        home.client_key_file.touch()
        start = psutil.Process(process.pid).create_time()
        home.run_file("lab", "a").write_text(
            f'{{"pid":{process.pid},"start":{start},"id":"","pub":"","name":"a","mesh":"lab","kind":"x","addr":"h:1"}}'
        )
        (found,) = [o for o in other_agents(Home.open(tmp_path / "mine")) if o.pid == process.pid]
        assert (found.mesh, found.options) == ("lab", f"--home {place}")
        assert str(process.pid) in str(found)
        assert process.pid not in {o.pid for o in other_agents(home)}, "there it is no other's"
        process.communicate()


@pytest.mark.real_time
@pytest.mark.parametrize("by_option", [True, False])
def test_agent_that_is_not_written_down_yet_is_one_that_begins_and_no_others(
    tmp_path: Path, by_option: bool
) -> None:
    words = [sys.executable, "-c", "import sys; print(flush=True); sys.stdin.read()", "qd-agent"]
    env = {key: value for key, value in os.environ.items() if not key.startswith("QD_")}
    if by_option:
        words += ["--home", "home"]
        home = Home.open(tmp_path / "home")
    else:
        env["XDG_CONFIG_HOME"] = str(tmp_path)
        home = replace(Home.open(tmp_path), config=tmp_path / "quarterdeck", root=None)
    with subprocess.Popen(
        words, cwd=tmp_path, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert starting_agent(home) == process.pid
        assert process.pid not in {other.pid for other in other_agents(home)}
        elsewhere = Home.open(tmp_path / "mine")
        assert starting_agent(elsewhere) is None
        assert process.pid in {other.pid for other in other_agents(elsewhere)}
        process.communicate()
