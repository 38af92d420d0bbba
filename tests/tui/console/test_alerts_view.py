"""Tests of alerts in the console: firing ones on top, the mark in the frame of every view, and the keys for ack and
silence."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.protocol.lists.listing import Listing, Query
from agent.views.lists.alerts import AlertRow
from tests.tui.console.console_fixture import NORMAL, WIDE, console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.fake_meshes import wide_frame
from tests.tui.console.fake_nodes import delta, first_frame
from tui.console.ops.alert_ops import ops_of
from tui.console.screens.alerts import AlertDialog

ROWS = [
    {"id": "over1", "name": "host down", "subject": "web-1", "state": "over", "since_ms": 60_000, "text": "web-1 is dead"},
    {"id": "k3f9a2", "name": "host down", "subject": "web-2", "state": "firing", "since_ms": 5_000, "text": "web-2 is dead",
     "told_at_ms": 1_767_089_000_000, "to": ["oncall"], "by": "web-3"},
    {"id": "ack1", "name": "disk", "subject": "web-3", "state": "acked", "since_ms": 9_000, "text": "web-3: disk 94%",
     "operator": "ops1", "operator_ms": 1_000, "note": "new disk is coming", "reason": "acked by ops1"},
]  # fmt: skip


class AlertingClient(FakeClient):
    """A fake agent whose mesh has these alerts."""

    def __init__(self, *frames: dict[str, Any]) -> None:
        super().__init__(*frames)
        self.lists["alerts"] = [{"mesh": "alpha", "node": row["subject"], **row} for row in ROWS]


@pytest.mark.parametrize("size", [NORMAL, WIDE])
def test_firing_alert_is_on_top_with_its_receivers(size: tuple[int, int]) -> None:
    async def main() -> None:
        async with console(size=size, clients=[AlertingClient(first_frame())]) as here:
            await here.press("3")
            await here.shows("─ Alerts 3", "1 firing", "1 acked", "sent to oncall", "k3f9a2")
            text = here.text
            assert text.index("web-2") < text.index("web-3") < text.index("web-1")
            assert all(len(line) == size[0] for line in text.splitlines())

    asyncio.run(main())


@pytest.mark.slow
def test_mark_stands_in_the_frame_of_every_view_while_something_fires() -> None:
    async def main() -> None:
        async with console(first_frame() | {"alerts": 2}) as here:
            for key in ("1", "2", "0"):
                await here.press(key)
                await here.shows("Alerts(2)")
            here.app.ctx.session.client.put(delta() | {"alerts": 0})
            await here.hides("Alerts(2)")

    asyncio.run(main())


@pytest.mark.slow
def test_tab_also_counts_the_alerts_of_meshes_without_a_stream() -> None:
    async def main() -> None:
        client = AlertingClient(wide_frame(alerts=1))
        client.lists["alerts"] += [{"mesh": "beta", **row} for row in ROWS]
        async with console(clients=[client]) as here:
            await here.shows("Alerts(2)")
            client.put(delta(meshes=[]))
            await here.shows("Alerts(1)")

    asyncio.run(main())


def test_bell_rings_for_another_alert_where_it_is_wanted() -> None:
    async def main(bell: bool) -> int:
        async with console(first_frame() | {"alerts": 1}, bell=bell) as here:
            rung: list[int] = []
            here.app.bell = lambda: rung.append(1)  # type: ignore[method-assign]
            for firing in (2, 1):
                here.app.ctx.session.client.put(delta() | {"alerts": firing})
                await here.until(lambda firing=firing: here.app.ctx.fleet.firing == firing)
            return len(rung)

    assert (asyncio.run(main(True)), asyncio.run(main(False))) == (1, 0)


def test_ack_and_silence_are_confirmed_and_sent_to_a_node_of_the_mesh() -> None:
    sent: list[tuple[str, str, dict[str, Any]]] = []

    async def send(
        client: Any, verb: str, target: str, args: dict[str, Any], on_stage: Any
    ) -> dict[str, Any]:
        sent.append((verb, target, args))
        return {"result": "done"}

    async def main() -> None:
        async with console(clients=[AlertingClient(first_frame())], send=send) as here:
            await here.press("3")
            await here.shows("web-2")
            await here.press("a")
            await here.shows("Ack 1 alert", "host down: web-2")
            await here.press(*"mine", "enter")
            await here.until(lambda: len(sent) == 1, "the ack")
            await here.press("z")
            await here.shows("Silence 1 alert", "2h", "To mute them too: `z` on web-2 in Fleet")
            await here.press("enter")
            await here.until(lambda: len(sent) == 2, "the silence")
            me = here.app.ctx.fleet.my_id
        locator = 'alerts name="host down" subject="web-2" id:k3f9a2,/'
        assert sent == [
            ("ack", me, {"ids": ["k3f9a2"], "reason": "mine"}),
            ("silence", me, {"locator": locator, "for_ms": 7_200_000}),
        ]

    asyncio.run(main())


def test_every_colleague_sees_who_took_an_alert_on_or_silenced_it_and_why() -> None:
    acked = [{"name": "disk", "subject": "web-3", "by": "ops1", "reason": "new disk is coming"}]
    silences = [{"about": "fleet tag.rack=3", "by": "ops1", "reason": None, "until_ms": 1_765_972_800_000}]
    frame = first_frame() | {"acked": acked, "silences": silences}

    async def main() -> None:
        async with console(frame, size=WIDE, clients=[AlertingClient(frame)]) as here:
            await here.press("2")
            await here.shows("1 ACKED", "ops1 is handling disk: web-3: new disk is coming")
            await here.shows("ops1 silenced what matches tag.rack=3 until 12-17 ")
            await here.press("3")
            await here.shows("TAKEN BY", "ops1: new disk is coming")

    asyncio.run(main())


def test_empty_view_says_that_alerts_are_off_without_a_contact() -> None:
    async def main() -> None:
        client = FakeClient(first_frame() | {"alert_gap": {"code": "no_contact"}})
        client.lists["alerts"] = []
        async with console(clients=[client], locator="alerts") as here:
            await here.shows("alerts are off until a contact", "A adds a contact")
            assert "qd " not in here.text
            client.put(delta() | {"alerts": 0})
            await here.shows("no alerts now")

    asyncio.run(main())


@pytest.mark.slow
def test_scheduled_silence_is_below_alerts_but_not_below_other_views() -> None:
    times = {"from_ms": 1_865_972_800_000, "until_ms": 1_865_979_800_000}
    frame = first_frame() | {
        "silences": [{"about": "fleet name=web-1", "by": "ops1", "reason": None, **times}]
    }

    async def main() -> None:
        async with console(frame, locator="alerts") as here:
            await here.shows("ops1 silenced web-1 from ")
            await here.press("2")
            await here.hides("silenced")

    asyncio.run(main())


def test_time_of_an_ack_is_not_the_age_of_the_alert() -> None:
    printed = AlertRow(ROWS[2], 0.0).paragraph(0.0)
    assert (
        "firing for 9s; acked 1s ago by ops1: new disk is coming; no notification sent; alert ack1" in printed
    )


def test_key_for_silence_silences_all_alerts_if_only_some_are_silenced() -> None:
    loud = AlertRow({**ROWS[1], "mesh": "alpha"}, 0.0)
    silenced = AlertRow({**ROWS[2], "mesh": "alpha", "state": "silenced", "silence": "fleet"}, 0.0)
    assert [args["for_ms"] for _, _, args in ops_of("silence", [loud, silenced], 1000)] == [1000, 1000]


def test_key_for_silence_ends_the_one_that_is_there() -> None:
    own = {"id": "k3f9a2", "name": "host down", "subject": "web-2", "state": "silenced", "operator": "ops1"}
    wide = AlertRow({**own, "mesh": "alpha", "silence": "fleet tag.rack=3"}, 0.0)
    assert ops_of("silence", [wide], None) == [
        ("alpha", "web-2", {"locator": "fleet tag.rack=3", "for_ms": 0})
    ]
    assert "`qd silence k3f9a2 --for 0` ends the silence" in wide.paragraph(0.0)


EXPLANATION = {
    "severity": "critical",
    "timeline": [{"at_ms": 1_767_088_990_000, "text": "the problem began"}],
    "decisions": [
        {"to": "boss", "decision": "held", "reason": "a route escalates it later: route 2", "until_ms": 1_767_089_900_000},
        {"to": "dba", "decision": "left_out", "reason": "route 3: `on` doesn't match"},
        {"to": "oncall", "decision": "sent", "reason": "route 1", "at_ms": 1_767_089_000_000},
    ],
}  # fmt: skip


@pytest.mark.parametrize("size", [NORMAL, WIDE])
@pytest.mark.slow
def test_enter_explains_the_alert_and_follows_its_changes(size: tuple[int, int]) -> None:
    client = AlertingClient(first_frame())
    rows = client.lists["alerts"]
    explained = [rows[1] | EXPLANATION]
    asked = []

    def respond(query: Query) -> list[dict[str, Any]]:
        asked.append(query.name)
        return rows if query.name is None else explained

    client.lists["alerts"] = respond

    async def main() -> None:
        async with console(size=size, clients=[client]) as here:
            await here.press("3")
            await here.shows("web-2")
            assert set(asked) == {None}
            await here.press("enter")
            await here.shows("the problem began", "boss    held      until", "dba     left out  route 3")
            assert set(asked) == {None, "k3f9a2"}
            explained.clear()
            await here.shows("the alert is no longer listed", "oncall  sent")
            await here.press("escape")
            await here.hides("TIMELINE")
            asked.clear()
            await here.until(lambda: len(asked) >= 3, "further polls of the list")
            assert set(asked) == {None}

    asyncio.run(main())


def test_alert_without_decisions_says_so_and_a_second_enter_opens_the_host() -> None:
    frame = first_frame()
    client = AlertingClient(frame)

    async def main() -> None:
        async with console(size=WIDE, clients=[client]) as here:
            host = next(iter(here.app.ctx.fleet.rows.values()))
            client.lists["alerts"][1]["node_id"] = host.id
            await here.press("3")
            await here.shows("web-2")
            await here.press("enter")
            await here.shows("Alert of mesh alpha", "the host that sends this alert", "open host")
            assert "web-1 is dead" not in here.text.partition("Alert of mesh")[2]
            await here.press("enter")
            await here.until(lambda: here.app.ctx.node_id == host.id, "the page of the host")
            await here.hides("Alert of mesh")

    asyncio.run(main())


def test_ack_of_several_meshes_sends_each_mesh_its_own_alerts():
    alerts = [AlertRow(data | {"mesh": name}, 0) for data, name in zip(ROWS, "aba", strict=True)]
    assert ops_of("ack", alerts, None) == [
        ("a", "2 alerts", {"ids": ["over1", "ack1"]}),
        ("b", "web-2", {"ids": ["k3f9a2"]}),
    ]
    assert {args["reason"] for _, _, args in ops_of("silence", alerts, 1000, "planned")} == {"planned"}


@in_event_loop
async def test_dialog_asks_for_its_alert_and_has_an_error_only_while_that_is_missing():
    ctx = FakeContext()
    dialog = AlertDialog(ctx, AlertRow(ROWS[1] | {"mesh": "edge"}, 0))
    for rows, error in ((ROWS[:1], "the alert is no longer listed"), (ROWS, "")):
        ctx.client.fetch = AsyncMock(return_value=Listing(rows))
        await tick(dialog.poll.beat, dialog.poll.retry_s)
        dialog.update_content()
        assert dialog.error == error
        assert ctx.client.fetch.await_args.args[1] == Query(mesh="edge", name="k3f9a2")
