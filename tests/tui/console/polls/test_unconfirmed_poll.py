"""Changes that await confirmation, in the console."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest

from agent.protocol.lists.unconfirmed import UNCONFIRMED
from discovery.errors import Refused, Unreachable
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.sample_fleet import SampleClient, on_host
from tui.console.polls.unconfirmed_poll import UnconfirmedPoll

OWN = on_host("web-1", id="c1", op="copy", what="/etc/motd", fingerprint="own", left_ms=60_000)
FOREIGN = OWN | {"id": "c2", "fingerprint": "other"}
SIGNER = SimpleNamespace(fingerprint="own")


@pytest.fixture
def confirm_changes():
    with patch("tui.console.polls.unconfirmed_poll.confirm_changes", AsyncMock()) as mock:
        yield mock


async def loaded_poll(*changes):
    ctx = FakeContext(find_signer=AsyncMock(return_value=SIGNER), home=object())
    ctx.client.lists["unconfirmed"] = list(changes)
    poll = UnconfirmedPoll(ctx)
    await tick(poll.beat)
    return ctx, poll


@in_event_loop
async def test_pending_change_keeps_its_deadline_during_an_outage():
    ctx, poll = await loaded_poll(OWN)
    ctx.client.lists["unconfirmed"] = Unreachable("timed out")
    await tick(poll.beat, 29)
    [(change, deadline)] = ctx.fleet.unconfirmed
    assert change.id == "c1"
    assert deadline - ctx.now() == pytest.approx(30, abs=0.5)
    assert ctx.client.polled.count("unconfirmed") == 3


@in_event_loop
async def test_refused_request_is_repeated_only_with_another_agent():
    ctx, poll = await loaded_poll(OWN)
    ctx.client.lists["unconfirmed"] = Refused("unknown_method", "unconfirmed")
    await tick(poll.beat, 30)
    assert ctx.client.polled.count("unconfirmed") == 2
    assert ctx.fleet.unconfirmed == []
    ctx.session.client = SampleClient()
    await tick(poll.beat)
    assert ctx.session.client.polled == ["unconfirmed"]


@pytest.mark.parametrize(
    ("result", "status"), [("done", "kept: /etc/motd"), ("unreachable", "not confirmed: web-1: no route")]
)
@in_event_loop
async def test_confirm_sends_only_own_changes_and_reloads_the_list(confirm_changes, result, status):
    ctx, poll = await loaded_poll(OWN, FOREIGN)
    confirm_changes.return_value = [OWN | {"result": "done"}, OWN | {"result": result, "reason": "no route"}]
    ctx.client.lists["unconfirmed"] = [FOREIGN]
    await tick(poll.confirm)
    confirm_changes.assert_awaited_once_with(
        ctx.client, UNCONFIRMED.decode([OWN]), SIGNER, home=ctx.options.home
    )
    assert ctx.status == status
    assert len(ctx.fleet.unconfirmed) == 1


@in_event_loop
async def test_confirm_during_a_request_is_not_dropped(confirm_changes):
    ctx, poll = await loaded_poll(OWN)
    confirm_changes.side_effect = Unreachable("no route")
    await asyncio.sleep(60)
    poll.beat()
    await tick(poll.confirm)
    assert ctx.status == "not confirmed: no route"


@pytest.mark.parametrize(
    ("changes", "read_only", "status"),
    [
        ([OWN], True, "read-only mode"),
        ([FOREIGN], False, "not yours; `qd confirm c2`"),
        ([], False, "no changes await"),
    ],
)
@in_event_loop
async def test_confirm_that_is_refused_sends_nothing(confirm_changes, changes, read_only, status):
    ctx, poll = await loaded_poll(*changes)
    ctx.read_only = read_only
    await tick(poll.confirm)
    assert status in ctx.status
    confirm_changes.assert_not_called()
