"""Tests of ops in the console: the forecast, the confirmation, the sending and the result."""

import asyncio
import json
import re
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent.views.fleet.node_row import NodeRow
from agent.views.lists.checks import CheckRow
from discovery.errors import Refused, Unreachable
from tests.tui.console.console_fixture import WIDE, console
from tests.tui.console.fake_client import FakeClient, send_done, send_refused
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.fake_meshes import mesh
from tests.tui.console.fake_nodes import delta, first_frame, fleet, row
from tests.tui.console.sample_fleet import node_id
from tui.console.controllers.console_ops import ConsoleOps
from tui.console.ops.alert_ops import confirm_silence
from tui.console.ops.dispatcher import OpDispatcher
from tui.console.ops.flow import OpFlow
from tui.console.ops.job_ops import confirm_new_job
from tui.console.ops.preview import LivePreview
from tui.model.ops.blast_radius import forecast
from tui.ops.permissions import Permissions
from tui.ops.prepare import HostChoice, NodeOperation


def test_kill_is_sent_after_one_enter_and_followed_to_its_end() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("down", "X")
            await here.shows("Kill 1 host", "its agent exits", "Enter to confirm")
            assert here.client.ops == []
            await here.press("enter")
            await here.shows("kill alpha.broker.77b1e9  done, leaving, 7 ms")
            assert here.client.ops == [("kill", f"{0x77B1E9:016x}", {})]

    asyncio.run(main())


@pytest.mark.slow
def test_op_cancelled_in_the_panel_sends_nothing() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("down", "X")
            await here.shows("Kill 1 host")
            await here.press("escape", "enter")
            await here.hides("Kill 1 host")
            assert here.client.ops == []

    asyncio.run(main())


def test_ops_on_marks_need_their_number_typed() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("/", "=kind:gateway", "enter", "*", "X")
            await here.shows(
                "Kill 2 hosts",
                "the last gateway of alpha",
                "the last gateway of beta",
                "Type 2 to confirm",
            )
            await here.press("enter")
            await here.shows("not sent: type 2")
            await here.press("3", "enter")
            assert here.client.ops == []
            await here.press("2", "enter")
            await here.until(lambda: len(here.client.ops) == 2)
            assert {target for _, target, _ in here.client.ops} == {f"{0x4F1A77:016x}", f"{0xB03C21:016x}"}

    asyncio.run(main())


def test_op_on_the_attached_node_is_sent_last() -> None:
    async def main() -> None:
        slow = asyncio.Event()

        async def send(
            client: FakeClient, verb: str, target: str, args: Any, on_stage: Any
        ) -> dict[str, Any]:
            client.ops.append((verb, target, args))
            await slow.wait()
            return {"result": "done", "state": "alive"}

        async with console(send=send) as here:
            await here.press("/", "=alpha !compute !dead", "enter", "*", "r")
            await here.shows("Resume 5 hosts", "Type 5 to confirm")
            await here.press("5", "enter")
            await here.until(lambda: len(here.client.ops) == 4, "the others are sent")
            me = f"{0x31AA90:016x}"
            assert me not in {target for _, target, _ in here.client.ops}
            await here.shows("0 of 5 finished")
            slow.set()
            await here.shows("5 of 5 finished")
            assert here.client.ops[-1][1] == me

    asyncio.run(main())


def test_update_of_several_says_how_it_goes_and_stops_at_the_first_that_does_not_come_back() -> None:
    async def send(client: FakeClient, verb: str, target: str, args: Any, on_stage: Any) -> dict[str, Any]:
        client.ops.append((verb, target, args))
        if len(client.ops) == 2:
            return {"result": "refused", "reason": "self-check failed"}
        client.doc = {
            "node": {"state": "alive", "incarnation": 4},
            "told_by": "alpha.broker.11c3a0",
            "daemons": [],
        }
        return {"result": "accepted", "state": "updating"}

    async def main() -> None:
        async with console(send=send, size=WIDE) as here:
            here.client.doc = {"node": {"state": "alive", "incarnation": 3}}
            await here.press("/", "=!dead /11c3a0|4f1a77|31aa90/", "enter", "*", "u")
            await here.shows(
                "Update 3 hosts", "One host at a time, alpha.console.31aa90 last", "Type 3 to confirm"
            )
            await here.press("3", "enter")
            await here.shows(
                "update alpha.gateway.4f1a77  refused: self-check failed",
                "update alpha.console.31aa90  refused: not tried, because alpha.gateway.4f1a77 failed",
            )
            assert len(here.client.ops) == 2
            assert f"{0x31AA90:016x}" not in {target for _, target, _ in here.client.ops}

    asyncio.run(main())


def test_rolling_update_reaches_the_attached_node_last() -> None:
    async def send(client: FakeClient, verb: str, target: str, args: Any, on_stage: Any) -> dict[str, Any]:
        client.ops.append((verb, target, args))
        return {"result": "refused", "reason": "self-check failed"}

    async def main() -> None:
        attached, other, *_ = fleet()
        frame = first_frame(
            [attached | {"kind": "broker", "state": "degraded"}, other]
        )  # the table lists a problem first
        async with console(frame, send=send, size=WIDE) as here:
            here.client.doc = {"node": {"state": "alive", "incarnation": 3}}
            await here.press("*", "u")
            await here.shows("Update 2 hosts", "alpha.console.31aa90 last")
            await here.press("2", "enter")
            await here.shows("update alpha.console.31aa90  refused: not tried")
            assert [target for _, target, _ in here.client.ops] == [f"{0x4F1A77:016x}"]

    asyncio.run(main())


def test_update_tells_which_daemons_restart_with_it() -> None:
    running = {"running": 2, "total": 2}
    rows = [row("alpha.broker.1", 1, daemons=running), row("alpha.broker.2", 2, daemons=running)]
    reported = forecast(rows, [r["id"] for r in rows], "update", daemons={rows[0]["id"]: ["web"]})
    assert dict(reported.lines) == {
        "alpha.broker.1": "restarts; already runs the installed version; "
        "1 daemon (web) restarts, except with restart_on_update = false",
        "alpha.broker.2": "restarts; already runs the installed version; "
        "2 daemons restart, except with restart_on_update = false",
    }


def test_marks_hidden_by_a_filter_are_named_before_sending() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("/", "=kind:gateway", "enter", "*", "escape", "/", "=beta", "enter", "r")
            await here.shows("Resume 2 hosts", "1 of these are marked but hidden", "alpha.gateway.4f1a77")

    asyncio.run(main())


def test_cordon_and_drain_carry_the_reason_that_was_typed() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press(":", "=alpha.broker.77b1e9", "enter")
            await here.press(":cordon")
            await here.shows("Cordon 1 host", "Reason")
            await here.press("=new disk", "enter")
            await here.until(lambda: here.client.ops)
            await here.press("d")
            await here.shows("Deadline  5m", "Tab next field")
            await here.press("tab", "=new disk", "enter")
            await here.until(lambda: len(here.client.ops) == 2)
            reason = {"reason": "new disk"}
            assert [args for _, _, args in here.client.ops] == [reason, {"deadline_ms": 300_000} | reason]

    asyncio.run(main())


def test_drain_asks_for_a_deadline_and_sends_it() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("down", "d")
            await here.shows("Drain 1 host", "Deadline  5m", "Alerts are muted for an hour")
            await here.press("ctrl+u", "=soon", "enter")
            await here.shows("'soon': not a duration")
            await here.press("ctrl+u", "=30d", "enter")
            await here.shows("'30d': longer than 7d")
            await here.press("ctrl+u", "=90s", "enter")
            await here.until(lambda: here.client.ops)
            assert here.client.ops == [("drain", f"{0x77B1E9:016x}", {"deadline_ms": 90_000})]

    asyncio.run(main())


def test_refusal_is_shown_in_full_and_stays_until_looked_at(tmp_path: Path) -> None:
    async def main() -> None:
        async with console(send=send_refused, export_dir=tmp_path) as here:
            await here.press("down", "X", "enter")
            await here.shows("refused: key SHA256:t9QbL0")
            assert "ask an admin for one" in " ".join(here.text.split())
            await here.press("o")
            await here.shows("Commands of this session", "target 000000000077b1e9")
            assert re.search(r"\d\d:\d\d:\d\d kill alpha", here.text)
            await here.press("e", "j")
            await here.shows("1 rows saved to")
            [kept] = json.loads(next(tmp_path.iterdir()).read_text("utf-8"))
            assert (kept["op"], kept["result"]) == ("kill", "refused") and kept["at_ms"] > 10**12
            assert all(entry.seen for entry in here.app.ctx.sent_ops.entries)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("failure", "shown"),
    [
        (Unreachable("no route"), "unreachable: no route"),
        (Unreachable("cut off", maybe_arrived=True), "unknown: no response; the command may have arrived"),
        (Refused("role", "observe may not kill"), "refused: observe may not kill"),
        (RuntimeError("boom"), "unknown: no response; the command may have arrived"),
    ],
)
@pytest.mark.slow_variants
def test_failed_op_shows_its_kind_of_failure_until_escape(failure: Exception, shown: str) -> None:
    async def send(*_: Any) -> dict[str, Any]:
        raise failure

    async def main() -> None:
        async with console(send=send) as here:
            await here.press("down", "X", "enter")
            await here.shows(shown)
            await here.press("escape")
            await here.hides(shown)

    asyncio.run(main())


def test_stages_of_an_op_are_shown_as_they_come() -> None:
    async def main() -> None:
        arrived, go = asyncio.Event(), asyncio.Event()

        async def send(_c: Any, _v: str, _t: str, _a: Any, on_stage: Any) -> dict[str, Any]:
            on_stage("sent")
            arrived.set()
            await go.wait()
            on_stage("received")
            return {"result": "accepted", "state": "draining", "took_ms": 9}

        async with console(send=send) as here:
            await here.press("down", "d", "enter")
            await arrived.wait()
            await here.shows("drain alpha.broker.77b1e9  sent")
            await here.press("q")
            await here.shows("1 command has no response yet")
            await here.press("escape")
            go.set()
            await here.shows("accepted, draining, 9 ms")

    asyncio.run(main())


def test_read_only_console_sends_no_op() -> None:
    async def main() -> None:
        async with console(read_only=True) as here:
            await here.press("down")
            for key in (*"XdurmM", ":cordon", ":restart_daemons", ":drop_replicas"):
                here.app.status.clear()
                await here.press(key)
                await here.shows("READ-ONLY", "no commands are sent")
                assert here.app.overlays.current is None and here.client.ops == []
            await here.press("ctrl+r")
            await here.shows("read-only stays on", "READ-ONLY")

    asyncio.run(main())


def test_read_only_switched_on_under_an_open_panel_still_holds() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("down", "X")
            await here.shows("Kill 1 host")
            here.app.ops.toggle_read_only()
            await here.press("enter")
            await here.shows("read-only mode was switched on")
            assert here.client.ops == []

    asyncio.run(main())


def test_op_without_connection_is_not_sent() -> None:
    async def main() -> None:
        first = FakeClient(first_frame())
        async with console(clients=[first, Unreachable("gone")]) as here:
            first.lose()
            await here.shows("connection to alpha.console.31aa90 lost")
            await here.press("X")
            await here.shows("the command can't be sent now")

    asyncio.run(main())


def test_marks_of_nodes_that_left_are_forgotten() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("v", "*")
            await here.shows("14 marked")
            here.client.put(delta(gone=[f"{0x9E02F1:016x}"]))
            await here.shows("13 marked")

    asyncio.run(main())


def test_panel_of_200_targets_has_all_that_matters_above_the_fold() -> None:
    rows = [
        row(f"m{mesh}.{'gateway' if at == 0 else 'broker'}.{at:06x}", mesh * 100 + at + 1,
            daemons={"running": 1, "total": 1})
        for mesh in range(5) for at in range(40)
    ]  # fmt: skip
    frame = first_frame(rows, meshes=[mesh(f"m{at}", 40, at * 100 + 1) for at in range(5)])

    async def main() -> None:
        async with console(frame) as here:
            await here.press("*", "space", "X")
            await here.shows(
                "Kill 199 hosts",
                "! every host of 4 meshes (m1, m2, m3, m4)",
                "! the last gateway of m0",
                "199 daemons stop on 199 of 199 hosts; 1 mesh gets another publisher",
                "Type 199 to confirm",
            )
            await here.press("escape", ":cordon")
            await here.shows("Effect on each: takes no new work", "Type 199 to confirm")

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize(("roles", "offered"), [(("observe", "observe"), False), (("operate", ""), True)])
def test_key_without_the_right_is_offered_no_op_and_told_why(roles: tuple[str, str], offered: bool) -> None:
    asked = []

    async def rights(_client: Any, target: str) -> tuple[str, str]:
        asked.append(target)
        return roles if len(asked) > 1 else ("", roles[1])

    async def main() -> None:
        async with console(rights=rights) as here:
            await here.press("down")
            await here.press(".")
            await here.shows("shell")
            assert "kill" not in here.text
            await here.press("escape")
            await here.press("ctrl+p", "=kill:")
            await here.shows("no action matches")
            await here.press("escape", "X")
            if offered:
                await here.shows("Kill 1 host")  # the key is in that host's own operators file
            else:
                await here.shows("your key may only observe on alpha.broker.77b1e9")
                assert here.app.overlays.current is None
            assert here.client.ops == []

    asyncio.run(main())


@pytest.mark.parametrize(
    ("role", "options", "offered"),
    [
        ("admin", {}, ["op_cordon", "add_check", "export"]),
        ("observe", {}, ["export"]),
        ("admin", {"read_only": True}, ["export"]),
        ("admin", {"visiting": True}, ["op_cordon"]),
    ],
)
@in_event_loop
async def test_offered_actions_depend_on_role_and_mode(role, options, offered):
    ctx = FakeContext(rights=AsyncMock(return_value=("", role)), **options)
    view = SimpleNamespace(row=lambda: ctx.host("backup"), mesh_name=lambda: "edge")
    ops = ConsoleOps(ctx, SimpleNamespace(current=view), None, send_done)
    actions = [ctx.keymap.by_id(name) for name in ("op_cordon", "add_check", "export")]
    await tick(partial(ops.offers, actions[0]))
    assert [action.id for action in actions if ops.offers(action)] == offered


@pytest.mark.parametrize(
    ("role_on_nas", "may_open", "proceeds"),
    [("operate", True, True), ("operate", False, False), ("", True, False)],
)
@in_event_loop
async def test_observer_gets_a_confirmation_only_if_a_target_grants_more(role_on_nas, may_open, proceeds):
    async def roles(client, target):
        return role_on_nas if target == node_id("nas") else "", "observe"

    ctx = FakeContext()
    rights = Permissions(roles, Mock())
    await rights.refresh(ctx.client, [ctx.host("gateway")])
    overlays = SimpleNamespace(may_open=lambda *_: may_open)
    flow = OpFlow("cordon", ctx, None, overlays, rights, OpDispatcher(ctx, send_done))
    proceed = Mock()
    await tick(partial(flow.when_permitted, [ctx.host("db-1"), ctx.host("nas")], proceed))
    assert proceed.called == proceeds
    assert ("may only observe" in ctx.status) == (not role_on_nas)


@in_event_loop
async def test_preview_whose_query_crashes_completes_with_a_warning():
    ctx = FakeContext()
    ctx.client.lists["chains"] = KeyError("rows")
    preview = LivePreview(ctx, lambda: NodeOperation("kill", [node_id("nas")]), HostChoice())
    assert not preview.is_complete
    await preview.read_details()
    assert preview.is_complete
    assert "warnings may be missing" in preview.forecast().warnings[-1]


def test_job_on_a_console_node_is_refused():
    flow = Mock(ctx=FakeContext(), without_read_only=list)
    confirm_new_job(flow, "reboot", [flow.ctx.host("nas"), NodeRow(row("laptop", 1, kind="console"), 0)])
    assert flow.ctx.status == "reboot: laptop is not a host"
    flow.confirm_operation.assert_not_called()


def test_silence_of_a_check_goes_to_its_mesh_and_does_not_cover_its_host():
    flow = Mock(ctx=FakeContext())
    flow.view.check_targets.return_value = [CheckRow({"name": "shop", "mesh": "edge"}, 0)]
    confirm_silence(flow)
    _, _, send = flow.confirm_operation.call_args.args
    send(None, 1000, "planned")
    args = {"locator": "checks name=shop", "for_ms": 1000, "reason": "planned"}
    flow.dispatcher.send_to_mesh.assert_called_once_with("silence", "edge", "shop", args)


@in_event_loop
async def test_marks_survive_refused_and_cancelled_actions_but_not_a_sent_one():
    async with console(first_frame([row("a", 1), row("b", 2)])) as here:
        table = here.app.navigator.current.table
        await here.press("*")
        for key, refusal in ((":drop_replicas", "choose one host"), ("!", "choose one host")):
            await here.press(key)
            assert refusal in here.app.status.message[0]
        await here.press("ctrl+r", ":cordon")
        assert here.app.overlays.current is None
        await here.press("ctrl+r", "d", "tab", "2", "shift+tab", "ctrl+u", "=0s", "enter")
        assert here.app.overlays.current.fields["deadline"].error
        await here.press("escape")
        assert (len(table.marks), here.app.ctx.sent_ops.entries) == (2, [])
        await here.press(":cordon", "2", "enter")
        assert (len(table.marks), len(here.app.ctx.sent_ops.entries)) == (0, 2)


@in_event_loop
async def test_early_enter_is_withdrawn_by_a_later_key():
    async with console(first_frame([row("a", 1), row("b", 2)])) as here:
        for key in ("escape", "down"):
            await here.press("X", "enter", key)
            await asyncio.sleep(1)
            assert here.client.ops == []
        await here.press("enter")
        await here.until(lambda: here.client.ops)
