"""Applies the recipe "A kind of check" of CONTRIBUTING.md to a copy of the code, and uses the new kind."""

import re
import socketserver
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.protocol.lists.checks import CHECKS
from tests.fleet.harness import ROOT, Fleet, copy_code
from tests.fleet.test_upgrade import released_agent, run_released_qd
from tests.stored.releases import environment
from tests.waiting import eventually

pytestmark = pytest.mark.fleet

CHECK = '[[check]]\nname = "{text}"\nurl = "smtp://127.0.0.1:{port}"\ncontains = "{text}"\nfailures = 1\nevery = "2s"\n'
DERIVED_PROPERTIES = r"""
import sys
import agent.mesh.network.probe
from agent.protocol.lists.checks import KINDS
from agent.protocol.ops.endpoint import CHECK_FORMS, parse_check_url
from agent.spec.parser import read_spec
from discovery.errors import LocalError

text = '[[Check]]\nname = "mail"\nUrl = "SMTP://localhost"\n'
assert parse_check_url("smtp://localhost").port == 25
assert "smtp" in KINDS and "smtp://HOST" in CHECK_FORMS
assert read_spec(text).check[0].name == "mail"
assert "agent.mesh.network.probe.smtp" not in sys.modules
try:
    read_spec(text + "status = [200]")
except LocalError as error:
    print(error)
"""


class Greeter(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.sendall(b"220 postfix\r\n")


@pytest.fixture
def smtp_port() -> Iterator[int]:
    with socketserver.TCPServer(("127.0.0.1", 0), Greeter) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server.server_address[1]
        server.shutdown()


@pytest.fixture(scope="module")
def code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    recipe = (ROOT / "CONTRIBUTING.md").read_text().split("### A kind of check")[1].split("\n### ")[0]
    table_path, probe_path, _ = re.findall(r"`(agent/\S+\.py)`", recipe)
    row, probe = map(textwrap.dedent, re.findall(r"```python\n(.*?)```", recipe, re.DOTALL))

    code = copy_code(tmp_path_factory.mktemp("code"))
    table = (code / table_path).read_text()
    assert table.count("\n}") == 1
    (code / table_path).write_text(table.replace("\n}", f"\n{row}}}"))
    (code / probe_path).write_text(probe)
    return code


def test_new_kind_has_its_port_and_keys_without_loading_its_probe(code: Path, tmp_path: Path) -> None:
    argv = [sys.executable, "-P", "-c", DERIVED_PROPERTIES]
    done = subprocess.run(argv, env=environment(code, tmp_path), capture_output=True, text=True, timeout=60)
    assert "`status`: doesn't apply to smtp://" in done.stdout, done.stderr


def test_new_kind_in_an_applied_spec_gets_verdicts(
    code: Path, fleet: Fleet, smtp_port: int, tmp_path: Path
) -> None:
    agent = released_agent(fleet, "a", code)
    agent.start().wait("node.ready")
    spec = tmp_path / "spec.toml"
    spec.write_text("".join(CHECK.format(text=text, port=smtp_port) for text in ("postfix", "exim")))
    done = run_released_qd(code, fleet, "apply", str(spec), "--yes")
    assert done.returncode == 0, done.stderr

    def has_verdicts() -> None:
        rows = fleet.ask(agent, lambda client: client.fetch(CHECKS)).rows
        assert {(row.name, row.kind, row.state) for row in rows} == {
            ("postfix", "smtp", "up"),
            ("exim", "smtp", "down"),
        }
        assert any("unexpected greeting" in (row.reason or "") for row in rows)

    eventually(has_verdicts)
