"""Tests of the forms that change checks and ignore lists. tests/fleet/test_spec_editing.py also sends the changes."""

import asyncio
from functools import partial
from types import SimpleNamespace
from unittest.mock import ANY, AsyncMock, Mock, patch

import pytest

from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec, HostSpec
from agent.views.lists.checks import CheckRow
from agent.views.lists.daemons import DaemonRow
from tests.tui.console.console_fixture import Console
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.sample_fleet import SampleClient, node_id, on_host
from tests.tui.console.snapshot import sample_console
from tests.tui.console.spec.test_spec_editor import serve_spec
from tui.console.setup.actions import HANDLERS
from tui.console.setup.flow import SetupFlow
from tui.console.spec.spec_editor import SpecEditor
from tui.model.spec.spec_edits import Ignore, RemoveCheck, SetCheckEnabled

SPEC = '[[check]]\nname = "shop"\nurl = "https://shop.example/"\n'


async def confirm(here: Console) -> FleetSpec:
    """Accepts the open preview, and returns the spec that the console sends."""
    send = AsyncMock(
        return_value={
            "result": "done",
            "reason": None,
            "code": None,
            "nodes": {"reached": ["a"], "missed": []},
        }
    )
    entries = here.app.ctx.sent_ops.entries
    with patch("tui.console.spec.spec_editor.send_in_order", send):
        await here.press("enter")
        await here.until(lambda: send.called and entries[-1].succeeded, "the spec is applied")
    target, _, text, *_ = send.call_args.args
    assert target.mesh == "lab"
    serve_spec(here, text)
    return read_spec(text)


@pytest.mark.slow
def test_invalid_check_stays_in_the_form_with_its_error() -> None:
    async def main() -> None:
        async with sample_console(locator="checks @lab") as here:
            serve_spec(here, SPEC)
            await here.press("A", "=shop", "enter")
            await here.shows("required")
            await here.press("=https://new.example/", "tab", "tab", "=often", "enter")
            assert "not a duration" in here.app.overlays.current.fields["every"].error
            await here.press("ctrl+u", "enter")
            await here.shows("check shop already exists", "https://new.example/")

    asyncio.run(main())


@pytest.mark.slow
def test_selected_check_is_paused_or_removed_unless_read_only() -> None:
    async def main() -> None:
        async with sample_console(locator="checks name=shop") as here:
            serve_spec(here, SPEC)
            await here.shows("https://shop.example/")
            await here.press("x")
            await here.shows("Pause check shop in mesh lab?", "+ enabled = false")
            await here.press("escape", "X")
            await here.shows("Remove check shop from mesh lab?", '- name = "shop"')
            await here.press("escape", "ctrl+r", "X")
            assert here.app.overlays.current is None

    asyncio.run(main())


@pytest.mark.slow
def test_only_the_selected_suggestions_are_added() -> None:
    async def main() -> None:
        async with sample_console(locator="checks @lab", find_signer=AsyncMock()) as here:
            serve_spec(here, SPEC)
            here.client.lists["suggestions"] = [
                on_host("db-1", service="redis", port=6379, url="tcp://127.0.0.1:6379"),
                on_host("web-1", service="nginx", port=80, url="http://127.0.0.1/"),
                on_host("web-2", service="nginx", port=80, url="http://127.0.0.1/", off="answers 502"),
            ]
            await here.press("D", "enter")
            await here.shows("Suggested checks for mesh lab", "1 port left out")
            await here.press("space", "enter")
            await here.shows("Add 1 check to mesh lab?", '+ name = "db-1-redis"')
            spec = await confirm(here)
            assert [check.name for check in spec.check] == ["shop", "db-1-redis"]

    asyncio.run(main())


@pytest.mark.slow
def test_disk_is_ignored_on_its_host_and_unit_on_all_hosts() -> None:
    async def main() -> None:
        async with sample_console(locator="disks state:full", find_signer=AsyncMock()) as here:
            serve_spec(here, SPEC)
            await here.shows("/srv")
            await here.press("I", "enter")
            await here.shows('+ on = "node=nas"', '+ ignore_disks = ["/srv"]')
            await confirm(here)
            await here.press(":", "=daemons state:failed", "enter")
            await here.shows("nginx.service")
            await here.press("I", "down", "enter")
            await here.shows('+ ignore_services = ["nginx.service"]')
            spec = await confirm(here)
            assert spec.host == [
                HostSpec(on="node=nas", ignore_disks=["/srv"]),
                HostSpec(ignore_services=["nginx.service"]),
            ]

    asyncio.run(main())


def start_setup(ctx, action_id, selected=()):
    """Starts an action on these rows without a screen. Returns the mock that receives its change of the spec."""
    view = SimpleNamespace(
        check_targets=lambda: selected,
        daemon_targets=lambda: selected,
        mesh_name=lambda: "edge",
        name_text=lambda: "phone",
    )
    overlays = Mock(current=None)
    specs = SpecEditor(ctx, None, overlays, None)
    specs.propose = Mock()
    specs.find_target = AsyncMock(return_value=SimpleNamespace(client=ctx.client))
    HANDLERS[action_id](SetupFlow(action_id, ctx, view, overlays, specs))
    return specs.propose


def unit(host, name="a.service", kind="unit"):
    return DaemonRow(on_host(host, name=name, kind=kind), 0)


@pytest.mark.parametrize(
    ("action_id", "state", "change"),
    [
        ("pause_check", "down", SetCheckEnabled("shop", False)),
        ("pause_check", "disabled", SetCheckEnabled("shop", True)),
        ("remove_check", "up", RemoveCheck("shop")),
    ],
)
def test_action_on_a_check_changes_the_spec_of_its_mesh(action_id, state, change):
    check = CheckRow({"name": "shop", "mesh": "edge", "state": state}, 0)
    propose = start_setup(FakeContext(), action_id, [check])
    propose.assert_called_once_with("edge", ANY, change)


@pytest.mark.parametrize(
    ("choice", "patterns"),
    [(0, {"node=edge-1": ["a.service"], "node=edge-2": ["b[*]"]}), (1, {"": ["a.service", "b[*]"]})],
)
def test_ignore_covers_only_the_literal_names_on_the_chosen_hosts(choice, patterns):
    with patch("tui.console.setup.ignore.Form") as form:
        propose = start_setup(FakeContext(), "ignore", [unit("edge-1"), unit("edge-2", "b*")])
    _, [field], submit = form.call_args.args
    assert field.value == field.choices[0]
    with pytest.raises(ValueError, match="choose"):
        field.validate("nas")
    submit({"on": field.choices[choice]})
    propose.assert_called_once_with("edge", ANY, Ignore("ignore_services", patterns))


@pytest.mark.parametrize(
    ("selected", "reason"),
    [
        ([unit("web-1", kind="daemon")], "always alert"),
        ([unit("web-1"), unit("edge-1")], "one mesh"),
        ([unit("web-1"), unit("nas")], "nas has a max_role"),
    ],
)
def test_ignore_that_would_have_no_effect_is_refused(selected, reason):
    client = SampleClient()
    client.nodes[node_id("nas")]["max_role"] = "operate"
    ctx = FakeContext(client)
    start_setup(ctx, "ignore", selected)
    assert reason in ctx.messages[-1].text


@pytest.mark.parametrize(("read_only", "result"), [(False, "done"), (False, "refused"), (True, "refused")])
@in_event_loop
async def test_contact_is_stored_after_a_test_or_its_form_reopens(read_only, result):
    values = {"name": "phone", "url": "ntfys://push.example/topic", "mesh": "lab"}
    ctx = FakeContext(find_signer=AsyncMock(return_value="key"), read_only=read_only)
    form = Mock()

    def store_unverified(*arguments):
        *_, warn = arguments
        warn("nas: used without verification")
        return {"result": result}

    store = AsyncMock(side_effect=store_unverified)
    missed = AsyncMock(return_value=["1 alert was missed"])
    with patch.multiple(
        "tui.console.setup.contacts",
        Form=form,
        store_value=store,
        service_of=lambda url: "ntfy",
        missed_alerts=missed,
    ):
        start_setup(ctx, "add_contact")
        submit = form.call_args.args[2]
        await tick(partial(submit, values))

    [entry] = ctx.sent_ops.entries
    assert (entry.name, entry.result) == ("phone in mesh lab", result)
    if read_only:
        store.assert_not_called()
    else:
        fields = {"name": "phone", "service": "ntfy", "builtin": True, "ping_ms": None, "test": True}
        store.assert_awaited_once_with(
            ctx.client, "key", "add_contact", fields, values["url"].encode(), ANY, ANY
        )
    if result == "done":
        assert ctx.status == "nas: used without verification; 1 alert was missed"
    else:
        assert {field.name: field.value for field in form.call_args.args[1]} == values


@pytest.mark.parametrize(
    ("response", "result"),
    [
        ({"rows": [{"node": "nas", "error": None}]}, "done"),
        ({"rows": [{"node": "nas", "error": "403"}]}, "failed"),
        (TimeoutError(), "failed"),
    ],
)
@in_event_loop
async def test_contact_test_succeeds_only_if_a_host_sent_it(response, result):
    ctx = FakeContext()
    with patch("tui.console.setup.contacts.send_test", side_effect=[response]):
        await tick(partial(start_setup, ctx, "test_contact"))
    [entry] = ctx.sent_ops.entries
    assert (entry.name, entry.result) == ("phone in mesh edge", result)


@in_event_loop
async def test_suggestions_omit_failing_ports_and_name_silent_hosts():
    ctx = FakeContext()
    ctx.client.silent = ["backup"]
    port = {"service": "nginx", "port": 80, "url": "http://127.0.0.1/"}
    ctx.client.lists["suggestions"] = [
        on_host("db-1", **port),
        on_host("nas", **port),
        on_host("web-1", off="answers 502", **port),
        on_host("edge-1", **port),
    ]
    form, pick = Mock(), Mock()
    read_current = AsyncMock(return_value=SimpleNamespace(spec=None))
    with patch.multiple("tui.console.setup.checks", Form=form, Pick=pick, read_current=read_current):
        propose = start_setup(ctx, "suggest_checks")
        submit = form.call_args.args[2]
        await tick(partial(submit, {"mesh": "lab"}))
    _, items, accept = pick.call_args.args
    assert list(dict(items)) == ["db-1-nginx", "nas-nginx"]
    assert pick.return_value.error.startswith("no response from backup; 1 port left out")
    accept(["nas-nginx"])
    assert [entry.name for entry in propose.call_args.args[2].entries] == ["nas-nginx"]
