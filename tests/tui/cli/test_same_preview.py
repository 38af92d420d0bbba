"""The command line, `qd --plain` and the console show the same warnings, and demand the same confirmation."""

import asyncio
import io
import shlex
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import click
import pytest

from discovery.versions import LEVEL
from tests.tui.console.console_fixture import WIDE, console
from tests.tui.console.fake_nodes import delta, first_frame
from tests.tui.fake_agent import CannedAgent, row
from tests.waiting import async_wait_until
from tui.cli.commands.interactive import plain
from tui.cli.program import main
from tui.client.attach import attach
from tui.console.dialogs.confirm import Confirm
from tui.console.key_advice import with_keys
from tui.console.keymap import ACTIONS, Keymap
from tui.ops.scope import Scope

WEB, DB = "a1" * 8, "d1" * 8
ONLY_COPY = "no other host has a copy of notes"
NOT_ENABLED = "web: running but not enabled, so gone after a reboot: shop.service"
REBOOT_EFFECTS = [
    "web: guests that go down with a reboot: builder",
    "web: guests without autostart, which won't start again: builder",
    NOT_ENABLED,
]
FAILED_PATCH = "the last patch job failed, and this one may harm more hosts: nginx is down"
LAST_GATEWAY = "the last gateway of alpha"
OTHER_KINDS = "hosts of other kinds are left out: db (gateway); `all` selects every host"


class Case(NamedTuple):
    action: str
    command: str
    view: str
    """The console's view and filter. All its rows are marked."""
    warnings: Sequence[str] = ()
    count: int | None = None
    """The number that the user has to type."""
    effect: str = ""
    """A part of the text about the first target."""
    keys: Sequence[str] = ()
    """The keys between the action's key and its confirmation."""


ON_WEB = "fleet name=web"
ON_DB = "fleet name=db"
ON_BOTH = "fleet name=db,web"
CASES = [
    Case("op_kill", "kill web", ON_WEB, [ONLY_COPY], 1),
    Case("op_kill", "kill db", ON_DB, [LAST_GATEWAY], 1),
    Case("op_drain", "drain db", ON_DB, [LAST_GATEWAY]),
    Case("op_maintenance_enter", "maintenance enter db", ON_DB, [LAST_GATEWAY], 1),
    Case("op_maintenance_exit", "maintenance exit web", ON_WEB),
    Case("op_update", "update db web", ON_BOTH, count=2),
    Case("op_resume", "resume web", ON_WEB),
    Case("op_cordon", "cordon kind:compute", "fleet kind:compute", [OTHER_KINDS], 2),
    Case("op_uncordon", "uncordon web", ON_WEB),
    Case("op_restart_daemons", "restart-daemons web", ON_WEB),
    Case("op_clear_avoid", "clear-avoid web", ON_WEB),
    Case("op_invalidate_placement", "invalidate-placement web", ON_WEB),
    Case(
        "op_drop_replicas",
        "drop-replicas web notes",
        ON_WEB,
        effect="notes (1 held now)",
        keys=["space", "enter"],
    ),
    Case("reboot", "reboot web", ON_WEB, REBOOT_EFFECTS),
    Case(
        "patch", "patch kind:compute", "fleet kind:compute", [FAILED_PATCH, *REBOOT_EFFECTS, OTHER_KINDS], 2
    ),
    Case("run", "run db web -- true", ON_BOTH, effect="runs it as root", count=2, keys=["=true", "enter"]),
    Case("op_restart", "restart web/unit:shop.service", "services shop"),
    Case("op_stop", "stop web/unit:shop.service", "services shop"),
    Case("op_start", "start web/unit:shop.service", "services shop"),
    Case("op_reload", "reload web/unit:shop.service", "services shop", effect="reloads its configuration"),
    Case("op_enable", "enable web/unit:shop.service", "services shop", effect="starts at boot"),
    Case("op_disable", "disable web/unit:shop.service", "services shop", effect="keeps running"),
    Case("op_stop_process", "stop web/pid:1749", "processes", effect="is asked to exit: miner (user ann)"),
    Case("images_update", "images update web/shop/app", "images", effect="updates shop/app 1 → 2"),
    Case("images_rollback", "images rollback web/shop/app", "images", effect="rolls back shop/app 1 → 2"),
    Case("op_job_pause", "jobs pause J1", "jobs", effect="no more hosts are started"),
    Case("op_job_resume", "jobs resume J1", "jobs", effect="continues without web"),
    Case("op_job_retry", "jobs resume J1 --retry", "jobs"),
    Case("op_job_cancel", "jobs cancel J1", "jobs", effect="web is not resumed automatically"),
    Case("op_ack", "ack loud1", "alerts state:firing", effect="no more reminders"),
    Case("op_silence", "silence loud1 --for 2h", "alerts state:firing", effect="no reminders until then"),
    Case(
        "op_silence",
        "silence muted1 --for 0",
        "alerts state:silenced",
        effect="ends for all of: fleet tag.rack=3",
    ),
    Case("silence", "silence web --for 2h", ON_WEB, effect="no notifications in that time"),
]
MAIN_CASES = ("kill web", "patch kind:compute", "stop web/unit:shop.service", "jobs cancel J1", "ack loud1")
"""One case for each kind of target. The other cases are slow tests."""


@pytest.fixture
def mesh(home):
    agent = CannedAgent(home, "one", kind="compute")
    agent.rows += [row("web", WEB, kind="compute", user="root"), row("db", DB, kind="gateway", user="root")]
    for each in agent.rows:
        each.update(level=LEVEL, period_ms=5000)
    agent.replicas = [{"chain": "notes", "holders": ["web"], "held": 1}]
    alert = {"mesh": "alpha", "name": "disk full", "since_ms": 5000}
    lists = {
        "alerts": [
            alert | {"id": "loud1", "subject": "web /", "node": "web", "state": "firing"},
            alert | {"id": "muted1", "subject": "db /", "state": "silenced", "silence": "fleet tag.rack=3"},
        ],
        "chains": [{"name": "notes", "mesh": "alpha", "holders": ["web"], "held": 1, "desired": 1}],
        "services": [
            {
                "node": "web",
                "node_id": WEB,
                "name": "shop.service",
                "kind": "unit",
                "state": "running",
                "by_hand": True,
            },
            {"node": "web", "node_id": WEB, "name": "builder", "kind": "guest", "state": "running"},
        ],
        "processes": [{"node": "web", "node_id": WEB, "pid": 1749, "user": "ann", "command": "miner"}],
        "images": [
            {
                "node": "web",
                "node_id": WEB,
                "name": "shop-app-1",
                "project": "shop",
                "service": "app",
                "image": "app",
                "state": "pending",
            }
        ],
        "jobs": [
            {
                "id": "J1",
                "mesh": "alpha",
                "op": "patch",
                "state": "failed",
                "reason": "nginx is down",
                "started_at_ms": 1,
                "hosts": [{"node": "web", "node_id": WEB, "upgraded": 3, "failed": True, "drained": True}],
            }
        ],
    }

    async def watch(link, params):
        me = {"id": agent.id, "name": agent.name, "mesh": "alpha"}
        yield first_frame() | {"rows": agent.rows, "events": [], "me": me}
        while True:
            await asyncio.sleep(1)
            if agent.frames:
                yield agent.frames.pop(0)

    async def image_plan(link, params):
        return {"changes": {"shop/app": "1 → 2"}, "held": {}, "unmatched": [], "notes": []}

    agent.more_methods["image_plan"] = image_plan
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


def in_console(home, view, scenario):
    async def run():
        async with console(clients=[lambda: attach(home, None, None, None)], size=WIDE) as here:
            await here.press(":", f"={view}", "enter")
            await async_wait_until(here.app.navigator.current.cursor_id)
            await here.press(":mark_all")
            return await scenario(here)

    return asyncio.run(run())


def assert_same_preview(printed, forecast):
    """The console shows a key where the command line suggests a command."""
    reword = partial(with_keys, key_of=lambda action: Keymap({}).keys_of(action)[0])
    lines = reword(printed).splitlines()
    assert [line.removeprefix("  ! ") for line in lines if line.startswith("  ! ")] == list(forecast.warnings)
    assert [line for line in lines if "left out" in line] == list(forecast.left_out)
    effects = [tuple(line.split()) for line in lines if line.startswith("  ") and not line.startswith("  ! ")]
    assert sorted(effects) == sorted(
        tuple(reword(f"{name} {effect}").split()) for name, effect in forecast.lines
    )


@pytest.mark.parametrize(
    "case",
    [case if case.command in MAIN_CASES else pytest.param(case, marks=pytest.mark.slow) for case in CASES],
    ids=lambda case: case.command,
)
def test_every_interface_shows_the_same_preview(mesh, home, qd, questions, capfd, monkeypatch, case):
    async def read_dialog(here):
        await here.press(f":{case.action}")
        await asyncio.sleep(0.1)
        await here.press(*case.keys)
        await here.shows("to confirm", *(warning[:40] for warning in case.warnings))
        await here.hides("Querying the hosts")
        if case.action == "op_drop_replicas":  # the number of copies arrives later, and is no warning
            await here.shows(case.effect)
        return here.app.overlays.current.forecast

    forecast = in_console(home, case.view, read_dialog)
    assert [*forecast.warnings, *forecast.left_out] == list(case.warnings)
    assert (forecast.count if forecast.must_type_count else None) == case.count
    assert case.effect in forecast.lines[0][1]

    assert qd(*shlex.split(case.command)) == 1, qd.err
    assert_same_preview(qd.err, forecast)

    monkeypatch.setenv("QD_HOME", str(home.root))
    monkeypatch.setattr("sys.stdin", io.StringIO())
    plain.run_prompt_loop(Scope(home, None, None, None, False, {}), case.command, main)
    assert_same_preview(capfd.readouterr().err, forecast)
    assert questions == [case.count, case.count]
    assert mesh.ops == []


def test_table_has_every_operation_of_the_console():
    assert {action.id for action in ACTIONS if action.verb} == {case.action for case in CASES}


def test_copy_needs_the_same_confirmation_as_run(mesh, qd, questions):
    assert qd("copy", __file__, "kind:compute:/srv/") == 1
    assert OTHER_KINDS in qd.err
    assert questions == [2]


def test_console_names_the_marked_hosts_that_are_offline(mesh, home):
    mesh.rows.append(row("nas", "f1" * 8, state="dead", away=True))

    async def cordon(here):
        await here.press(":op_cordon")
        await here.shows("the selection skips offline hosts: nas", "Type 3 to confirm")

    in_console(home, "fleet", cordon)


def test_job_is_not_sent_if_a_host_dies_while_its_dialog_is_open(mesh, home):
    async def reboot(here):
        await here.press(":reboot")
        await here.shows(NOT_ENABLED)
        mesh.frames.append(delta() | {"rows": [row("web", WEB, kind="compute", state="dead")]})
        await here.shows("can't be sent now: reboot: web: not running")
        await here.press("enter")
        assert isinstance(here.app.overlays.current, Confirm)
        assert not here.app.ctx.sent_ops.entries

    in_console(home, ON_WEB, reboot)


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

    assert in_console(home, f"fleet name={host}", press_early) is is_sent
