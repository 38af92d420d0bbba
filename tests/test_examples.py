"""Checks the examples of the manual that are neither `qd` commands nor specs, each with the program that reads it."""

import asyncio
import json
import re
import socket
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from agent.alerts.deliver.messages import make_notification
from agent.alerts.deliver.notifiers import notify
from agent.alerts.records.alert_record import Alert
from agent.alerts.route.receivers import Receiver
from agent.protocol.ops.operator_lines import parse_operators
from agent.secrets.contact_url import url_problem
from agent.spec.parser import read_spec
from bench.__main__ import SUBJECTS
from tests.fleet.sshd import Sshd
from tests.free_port import free_port
from tests.manual import MANUAL, ROOT, block_with, example, examples, page_with, setup_example
from tests.needs import find, needs
from tui.console.controllers.custom_commands import fields_of
from tui.model.ops.command_config import read_commands

KEY = "AAAAC3NzaC1lZDI1NTE5AAAAIDL0Z0Z/k1FFTY6AbQNGXtz5YMRyIJYqlrJ18fj5sTD1"


@pytest.mark.real_time
@needs("ssh", "sshd")
def test_ssh_settings_use_the_mesh_only_for_hosts_without_a_direct_connection(tmp_path: Path) -> None:
    def proxy_of(host: str, port: int) -> list[str]:
        settings = tmp_path / "settings"
        settings.write_text(f"Host {host}\n    HostName 127.0.0.1\n    Port {port}\n{example('Match ')}")
        done = subprocess.run(["ssh", "-G", "-F", settings, host], capture_output=True, text=True, check=True)
        return [line for line in done.stdout.splitlines() if line.startswith("proxycommand")]

    closed = free_port()
    assert proxy_of("web-1", closed) == ["proxycommand qd connect %n"]
    assert proxy_of("db-1", closed) == []
    with Sshd(tmp_path / "sshd") as there:
        assert proxy_of("web-1", there.port) == []


@needs("promtool")
def test_prometheus_accepts_the_scrape_config(tmp_path: Path) -> None:
    config = tmp_path / "prometheus.yml"
    config.write_text(example("scrape_configs:"))
    done = subprocess.run(["promtool", "check", "config", config], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


@needs("systemd-analyze")
def test_systemd_accepts_the_service_unit(tmp_path: Path) -> None:
    unit = tmp_path / "quarterdeck.service"
    text = setup_example("[Unit]")
    assert "/opt/quarterdeck/current/bin/qd-agent" in text
    unit.write_text(text.replace("/opt/quarterdeck/current/bin/qd-agent", str(find("true"))))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.real_time
def test_program_of_an_alert_gets_the_keys_that_the_manual_names(tmp_path: Path) -> None:
    siren = tmp_path / "siren"
    siren.write_text(f"#!/bin/sh\ncat > {tmp_path}/input\n")
    siren.chmod(0o755)
    recipe = block_with("/usr/local/bin/siren")
    [alert] = read_spec(recipe.replace("/usr/local/bin/siren", str(siren))).alert
    down = Alert(id="k3", name="siren", row="n1", subject="web-1", node="web-1", text="dead", began_ms=1)
    notification = make_notification(down, "firing", "lab", 0)
    asyncio.run(notify(Receiver("siren", program=tuple(alert.run)), notification))

    assert json.loads((tmp_path / "input").read_text()) == notification.fields
    keys = MANUAL.partition("as one line of JSON, with the keys")[2].partition(".\n")[0]
    assert set(notification.fields) | {"firing", "over"} == set(re.findall(r"`(\w+)`", keys))


def test_each_url_in_the_table_of_contacts_is_accepted() -> None:
    table = MANUAL.partition("| for | URL |")[2].partition("\n\n")[0]
    urls = re.findall(r"`(\w+://[^`]+)`", table.replace(":PORT", ":8090"))
    assert len(urls) > 4 and [url for url in urls if url_problem(url)] == []


@pytest.mark.parametrize("line", examples("environment="))
def test_line_with_a_key_is_accepted(line: str) -> None:
    lines, problems = parse_operators(line.replace("AAAA…", KEY))
    assert len(lines) == 1 and problems == []


def test_command_for_the_console_is_accepted() -> None:
    entries = tomllib.loads(example("[[command]]"))["command"]
    fields = {view: fields_of(view) for view in ("fleet", "map", "node")}
    found, wrong = read_commands(entries, fields, lambda key, views: "")
    assert len(found) == 1 and wrong == []


def test_benchmarks_that_the_manual_names_exist() -> None:
    named = example(".venv/bin/python -m bench").partition(" bench ")[2].partition("#")[0]
    tables = re.findall(r"\| ([^|]+) \|$", page_with(".venv/bin/python -m bench"), re.MULTILINE)
    named += " ".join(word for cell in tables for word in re.findall(r"`(\w+)`", cell))
    assert set(named.split()) <= set(SUBJECTS)


@pytest.mark.real_time
def test_shortest_daemon_in_python_reports_that_it_is_ready(tmp_path: Path) -> None:
    code = page_with("daemon_main(").partition("```python\n")[2].partition("```")[0]
    program = tmp_path / "sleeper.py"
    program.write_text(code)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as reports:
        reports.bind(str(tmp_path / "notify"))
        reports.settimeout(20)
        environment = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "PYTHONPATH": str(ROOT)}
        daemon = subprocess.Popen([sys.executable, program], env=environment)
        try:
            while b"READY=1" not in reports.recv(4096):
                pass
        finally:
            daemon.terminate()
            daemon.wait(60)
    assert daemon.returncode == 0
