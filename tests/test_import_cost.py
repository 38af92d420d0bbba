"""Tests which modules the programs don't import at their start, and that they can import them later."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

CODE = """
import sys
from pathlib import Path
import agent.node.command, agent.node.node, agent.system.home.spawn
unused = {"importlib.metadata", "agent.views", "difflib", "h11", "psutil", "statistics"}
unused |= {"agent.programs.supervisor.daemon_process", "agent.exec.remote_command", "agent.programs.adopted_service"}
unused |= {"agent.checks.check_loop", "agent.checks.reports", "agent.spec.check_rules", "agent.mesh.network.probe"}
on_request = {"agent.alerts.wiring.alert_methods", "agent.alerts.wiring.contact_methods"}
on_request |= {"agent.host.services.adoption_rules", "agent.host.services.containers.container_control"}
on_request |= {"agent.rpc.admin.audit_methods", "agent.rpc.admin.chain_methods", "agent.rpc.admin.operator_methods"}
on_request |= {"agent.rpc.doctor.doctor_methods", "agent.rpc.routing.reach_methods", "agent.rpc.logs.search_methods"}
on_request |= {f"agent.rpc.nodes.{name}" for name in "read_methods watch_methods node_page node_table".split()}
on_request |= {"agent.rpc.event_collector", "agent.rpc.history.past_usage", "agent.rpc.history.service_history"}
unused |= {"agent.images.image_watch", "agent.images.running", "agent.images.logins"}
unused |= {"agent.chain.admin.audit_rows"}
unused |= on_request
loaded = unused & set(sys.modules)
assert not loaded, loaded
own = [module for name, module in sys.modules.items() if name.startswith(("agent.", "discovery."))]
own_count = sum(not hasattr(module, "__path__") for module in own)
assert own_count <= 612, f"{own_count} modules, of about 35 KB each; import those that few hosts need at their first use"

# A library that only these modules import could be replaced by an upgrade before its first use.
at_start = set(sys.modules)
for name in on_request:
    __import__(name)
libraries = [name for name in set(sys.modules) - at_start if not name.startswith(("agent.", "discovery."))]
assert not libraries, libraries
"""


@pytest.mark.slow
def test_agent_starts_without_the_modules_that_few_need() -> None:
    done = subprocess.run([sys.executable, "-c", CODE], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


RESOLVE_ALL = """
import importlib, pkgutil, types
for package in ("discovery", "agent", "tui"):
    for found in pkgutil.walk_packages([package], f"{package}."):
        if found.name.endswith("__main__"):
            continue
        module = importlib.import_module(found.name)
        for name, value in list(vars(module).items()):
            if isinstance(value, types.LazyImportType):
                getattr(module, name)
"""


def test_every_lazy_import_exists() -> None:
    done = subprocess.run([sys.executable, "-c", RESOLVE_ALL], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_version_and_help_load_no_library_but_click() -> None:
    code = (
        "import sys, tui.cli; tui.cli.main(['--version']); tui.cli.main(['--help']);"
        "sys.exit(' '.join({'asyncio', 'msgspec', 'cryptography', 'psutil', 'ctypes'} & set(sys.modules)) or 0)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_connecting_to_an_agent_loads_neither_psutil_nor_x509() -> None:
    code = "import sys, tui.client.attach; assert not {'psutil', 'cryptography.x509'} & set(sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_views_are_imported_at_their_first_use() -> None:
    code = (
        "import sys; from agent.views.registry import VIEWS, parse_locator; parse_locator('state:dead');"
        "assert 'agent.views.lists.audit' not in sys.modules;"
        "assert [view.name for view in VIEWS.values()] == list(VIEWS)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_command_monitor_loads_neither_subprocess_nor_enum() -> None:
    code = "import sys, command_monitor; sys.exit(' '.join({'subprocess', 'enum', 're'} & set(sys.modules)) or 0)"
    folder = ROOT / "agent/exec"
    done = subprocess.run(
        [sys.executable, "-ESB", "-c", code], cwd=folder, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
