"""Tests of `$` and the Output view."""

import asyncio
from collections import defaultdict
from unittest.mock import AsyncMock, Mock, patch

import pytest

from discovery.errors import LocalError, Unreachable
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.snapshot import assert_snapshot, sample_console
from tui.console.ops.command_runner import CommandRunner
from tui.console.ops.run_ops import RunOps


class FakeHosts:
    """Replaces `exec_on`. Each host sends what the test puts into its queue."""

    def __init__(self):
        self.queues = defaultdict(asyncio.Queue)
        self.running = {}

    async def exec_on(self, verb, target, signer, fields, on_item, turns, reach):
        self.running[target.name] = fields["argv"]
        try:
            while "result" not in (item := await self.queues[target.name].get()):
                await on_item(item)
            return {"code": None, **item}
        finally:
            del self.running[target.name]

    def send(self, name, **item):
        self.queues[name].put_nowait(item)


def play(scenario, size=(100, 24), **options):
    async def main():
        hosts = FakeHosts()
        options.setdefault("find_signer", AsyncMock())
        with patch("tui.console.ops.command_runner.exec_on", hosts.exec_on):
            async with sample_console(size, **options) as here:
                await here.shows("web-1")
                await scenario(here, hosts)

    asyncio.run(main())


async def run_on(here, pattern, count="", command="uptime"):
    await here.press("/", f"=name:{pattern}", "enter", "*", "$", f"={command}", "enter", f"={count}", "enter")


@pytest.mark.parametrize("keys", [(), ("l",)], ids=["services", "log"])
@pytest.mark.slow_variants
def test_command_runs_on_the_host_of_a_service_or_log(keys):
    async def scenario(here, hosts):
        await here.shows("nginx.service")
        await here.press(*keys, ".")
        await here.shows("Run a shell command")
        await here.press("escape", "$", "=uptime", "enter", "enter")
        await here.until(lambda: hosts.running == {"web-1": ["sh", "-c", "uptime"]})

    play(scenario, (160, 45), locator="services nginx node=web-1")


def test_snapshot_of_live_output_from_parallel_hosts():
    async def scenario(here, hosts):
        await run_on(here, "web", "3", "nginx -t")
        await here.until(lambda: len(hosts.running) == 3)
        assert hosts.running["web-1"] == ["sh", "-c", "nginx -t"]
        hosts.send("web-1", err=b'nginx: [emerg] unknown directive "servr_name"\n')
        hosts.send("web-1", result="done", status=1)
        hosts.send("web-2", out=b"[bold]checking")
        hosts.send("web-3", result="unreachable", reason="it is dead")
        await here.shows("[bold]checking", "2 failed", "1 running")
        await assert_snapshot(here, "output-100x24")

    play(scenario)


def test_selected_host_follows_its_output_and_scrolls():
    async def scenario(here, hosts):
        await run_on(here, "web", "3")
        hosts.send("web-1", out="".join(f"<{number}>\n" for number in range(100)).encode())
        await here.shows("of 100 lines")
        await here.press("down")
        await here.shows("<90>", "<99>")
        await here.press("g")
        await here.shows("<0>")
        await here.press("G")
        hosts.send("web-1", out=b"<100>\n")
        await here.shows("<100>")

    play(scenario)


@pytest.mark.slow
def test_command_outlives_its_view_until_it_is_stopped():
    async def scenario(here, hosts):
        await run_on(here, "web-1")
        await here.until(lambda: hosts.running)
        await here.press("escape", "q")
        await here.shows("Quitting stops")
        await here.press("escape", "$", "=other", "enter")
        await here.shows("still running", "$ uptime")
        assert hosts.running == {"web-1": ["sh", "-c", "uptime"]}
        await here.press("x")
        await here.shows("the outcome is unknown")
        assert not hosts.running
        assert here.app.ctx.sent_ops.open_count() == 0

    play(scenario)


def test_several_hosts_need_their_number():
    async def scenario(here, hosts):
        await run_on(here, "web")
        await here.shows("not sent: type 3")
        assert here.app.ctx.command_run is None

    play(scenario)


def test_refused_rolling_job_does_not_fall_back_to_a_parallel_run():
    async def scenario(here, hosts):
        await here.press("/", "=name:web", "enter", "*", "$", "=uptime", "enter", "r")
        await here.shows("web-3: not running")
        assert here.app.overlays.current is None

    play(scenario)


def test_read_only_mode_is_checked_again_before_sending():
    async def scenario(here, hosts):
        await here.press("$", "=uptime", "enter", "enter", "ctrl+r")
        await here.shows("read-only mode was switched on")
        assert not hosts.running

    play(scenario)


@pytest.mark.slow
def test_missing_key_is_reported():
    async def scenario(here, hosts):
        await run_on(here, "web-1")
        await here.shows("not sent", "no operator key")

    play(scenario, find_signer=AsyncMock(side_effect=LocalError("no operator key")))


def test_console_over_ssh_sends_a_job():
    async def scenario(here, hosts):
        await run_on(here, "web-1")
        await here.until(lambda: here.client.ops)
        assert here.client.ops[0][0] == "job"

    play(scenario, visiting=True)


@pytest.mark.slow
def test_every_action_of_the_view_works_before_the_first_command():
    async def scenario(here, hosts):
        for action in here.app.ctx.keymap.of("output"):
            if action.group != "Leave" and not action.id.startswith("view_"):
                await here.press("escape", ":", "=output", "enter")
                here.app.actions.run(action)
        await here.press("escape", ":", "=output", "enter", ":", "=cpu>5", "tab", "enter", "escape")
        await here.press(":", "=output", "enter")
        await here.shows("No command has run yet")

    play(scenario)


@pytest.mark.parametrize(
    ("second", "result", "reason"),
    [
        ({"result": "done", "status": 0, "code": None}, "done", ""),
        (Unreachable("no route"), "failed", "nas (unreachable)"),
        (KeyError("status"), "failed", "nas (unknown)"),
    ],
)
@in_event_loop
async def test_run_succeeds_only_if_every_host_does(second, result, reason):
    ctx = FakeContext(find_signer=AsyncMock())
    outcomes = [{"result": "done", "status": 0, "code": None}, second]
    with patch("tui.console.ops.command_runner.exec_on", side_effect=outcomes):
        runner = CommandRunner(ctx, "uptime", [ctx.host("db-1"), ctx.host("nas")])
        await asyncio.sleep(1)
    assert (runner.entry.result, runner.entry.reason) == (result, reason)


@pytest.mark.parametrize(("find_signer", "result"), [(AsyncMock(), "stopped"), (None, "not sent")])
@in_event_loop
async def test_stopped_run_leaves_no_command_running(find_signer, result):
    ctx = FakeContext(find_signer=find_signer)
    hosts = FakeHosts()
    with patch("tui.console.ops.command_runner.exec_on", hosts.exec_on):
        runner = CommandRunner(ctx, "uptime", [ctx.host("nas")])
        await asyncio.sleep(1)
        await tick(runner.stop)
    assert not hosts.running
    assert (runner.entry.result, runner.entry.reason) == ("failed", f"nas ({result})")


@pytest.mark.parametrize(("command", "status"), [(" ", ""), ("date", "still running")])
@in_event_loop
async def test_blank_or_second_command_gets_no_confirmation(command, status):
    ctx = FakeContext(find_signer=asyncio.Event().wait)
    flow = Mock(without_read_only=list)
    flow.view.chosen_nodes.return_value = [ctx.host("nas")]
    runs = RunOps(ctx)
    runs.ask(flow)
    [prompt] = flow.overlays.open_prompt.call_args.args
    prompt.done("uptime")
    _, _, send = flow.confirm_operation.call_args.args
    send(None, None, "")
    prompt.done(command)
    flow.confirm_operation.assert_called_once()
    assert status in ctx.status
    assert bool(ctx.status) == bool(status)
    await tick(runs.stop)
    assert not runs.is_running
