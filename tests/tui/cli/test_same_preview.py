"""The command line, `qd --plain` and the console show the same warnings, and demand the same confirmation."""

from __future__ import annotations

import asyncio
import io
import shlex

import click
import pytest

from discovery.levels import LEVEL
from tests.tui.console.console_fixture import WIDE, console
from tests.tui.console.fake_client import first_frame
from tests.tui.fake_agent import CannedAgent, row
from tui.cli import plain
from tui.cli.program import main
from tui.client.attach import attach
from tui.console.dialogs.confirm import Confirm
from tui.console.keymap import ACTIONS
from tui.ops.scope import Scope

WEB, DB = "a1" * 8, "d1" * 8
ONLY_COPY = "no other node has a copy of notes"
NOT_ENABLED = "web: running but not enabled, so gone after a reboot: shop.service"
FAILED_PATCH = "the last patch job failed, and this one may harm more hosts: nginx is down"
LAST_GATEWAY = "the last gateway of alpha"

# The console's action, the text typed after its key, the command, the hosts, the warnings, and the number to type.
CASES = [
    ("op_kill", "", "kill {}", "web", [ONLY_COPY], 1),
    ("op_kill", "", "kill {}", "db", [LAST_GATEWAY], 1),
    ("op_drain", "", "drain {}", "db", [LAST_GATEWAY], None),
    ("op_maintenance_enter", "", "maintenance enter {}", "db", [LAST_GATEWAY], 1),
    ("op_maintenance_exit", "", "maintenance exit {}", "web", [], None),
    ("op_update", "", "update {}", "db web", [], 2),
    ("op_resume", "", "resume {}", "web", [], None),
    ("op_cordon", "", "cordon {}", "db web", [], 2),
    ("op_uncordon", "", "uncordon {}", "web", [], None),
    ("op_restart_daemons", "", "restart-daemons {}", "web", [], None),
    ("op_clear_avoid", "", "clear-avoid {}", "web", [], None),
    ("op_invalidate_placement", "", "invalidate-placement {}", "web", [], None),
    ("reboot", "", "reboot {}", "web", [NOT_ENABLED], None),
    ("patch", "", "patch {}", "db web", [FAILED_PATCH, NOT_ENABLED], 2),
    ("run", "true", "run {} -- true", "db web", [], 2),
]
KEYS = {action.id: action.keys[0] for action in ACTIONS if action.keys}


@pytest.fixture
def mesh(home):
    agent = CannedAgent(home, "one", kind="compute")
    agent.rows += [row("web", WEB, kind="compute"), row("db", DB, kind="gateway")]
    for each in agent.rows:
        each.update(level=LEVEL, period_ms=5000)
    lists = {
        "chains": [{"name": "notes", "mesh": "alpha", "holders": ["web"], "held": 1, "desired": 1}],
        "services": [
            {
                "node": "web",
                "node_id": WEB,
                "name": "shop.service",
                "kind": "unit",
                "state": "running",
                "by_hand": True,
            }
        ],
        "jobs": [
            {
                "id": "j1",
                "op": "patch",
                "state": "failed",
                "reason": "nginx is down",
                "started_at_ms": 1,
                "hosts": [{"node": "web", "node_id": WEB, "upgraded": 3}],
            }
        ],
    }

    async def watch(link, params):
        me = {"id": agent.id, "name": agent.name, "mesh": "alpha"}
        yield first_frame() | {"rows": agent.rows, "events": [], "me": me}
        await asyncio.Event().wait()

    agent.more_methods["watch"] = watch
    agent.serve_lists(lists)
    with agent:
        yield agent


@pytest.fixture
def questions(monkeypatch):
    """Gives commands a terminal on which every question is declined. Collects the number to type, or None for yes/no."""
    asked = []
    monkeypatch.setattr("tui.cli.common.on_terminal", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda text, **_: asked.append(None))
    monkeypatch.setattr(click, "prompt", lambda text, **_: asked.append(int(text.split()[1])) or "")
    return asked


def printed_warnings(text):
    return [line.removeprefix("  ! ") for line in text.splitlines() if line.startswith("  ! ")]


def in_console(home, hosts, scenario):
    async def run():
        async with console(clients=[lambda: attach(home, None, None, None)], size=WIDE) as here:
            for host in hosts.split():
                await here.press("/", "ctrl+u", f"=name={host}", "enter")
                await here.shows("Hosts 1 of 3")
                await here.press("space")
            return await scenario(here)

    return asyncio.run(run())


@pytest.mark.parametrize(("action", "typed", "command", "hosts", "warnings", "count"), CASES)
def test_every_interface_shows_the_same_preview(
    mesh, home, qd, questions, capfd, monkeypatch, action, typed, command, hosts, warnings, count
):
    line = command.format(hosts)
    assert qd(*shlex.split(line)) == 1
    assert (printed_warnings(qd.err), questions) == (warnings, [count])

    monkeypatch.setenv("QD_HOME", str(home.root))
    monkeypatch.setattr("sys.stdin", io.StringIO())
    plain.converse(Scope(home, None, None, None, False, {}), line, main)
    assert (printed_warnings(capfd.readouterr().err), questions) == (warnings, [count, count])

    async def read_dialog(here):
        await here.press(KEYS[action], *([f"={typed}", "enter"] if typed else []))
        await here.shows("to confirm")
        await here.hides("Querying the hosts")
        forecast = here.app.overlays.current.forecast
        return list(forecast.warnings), forecast.count if forecast.must_type_count else None

    assert in_console(home, hosts, read_dialog) == (warnings, count)
    assert mesh.ops == []


def test_table_has_every_operation_on_nodes():
    on_nodes = {action.id for action in ACTIONS if action.verb and action.works_in("fleet")}
    # A silence changes no host, and copies to drop are first picked from a list.
    assert on_nodes - {case[0] for case in CASES} <= {"silence", "op_drop_replicas"}


@pytest.mark.parametrize(("host", "is_sent"), [("web", False), ("db", True)])
def test_enter_before_the_warnings_counts_only_if_none_arrives(mesh, home, host, is_sent):
    mesh.list_delay_s = 3

    async def press_early(here):
        await here.press("W")
        await here.shows("Querying the hosts")
        await here.press("enter")
        assert isinstance(here.app.overlays.current, Confirm)
        await asyncio.sleep(5)
        return bool(here.app.ctx.sent_ops.entries)

    assert in_console(home, host, press_early) is is_sent
