"""Console forms that add a contact (a recipient of alert notifications), and send it a test notification."""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import replace

from agent.protocol.ops.secret_args import NAME_PATTERN, NAME_RULE
from agent.secrets.contact_url import new_url_problem
from discovery.errors import LocalError, QuarterdeckError
from discovery.text import clean
from tui.console.dialogs.form import Field, Form
from tui.console.messages import OpenDialog
from tui.console.setup.flow import SetupFlow
from tui.model.ops.op_list import OpEntry
from tui.ops.alert_rules import missed_alerts
from tui.ops.contacts import TEST_TIMEOUT_S, send_test, service_of
from tui.ops.store_value import store_value

INTRO = (
    "A host sends a test notification first. If that works, the contact is stored and gets the built-in alerts. "
    "A contact with the same name is replaced."
)


def _validate_name(name: str) -> None:
    if not re.fullmatch(NAME_PATTERN, name):
        raise ValueError(NAME_RULE)


def _validate_url(url: str) -> None:
    problem = new_url_problem(url)
    if problem:
        raise ValueError(problem)


CONTACT_FIELDS = (
    Field("name", "Name", placeholder="phone", validate=_validate_name),
    Field(
        "url",
        "URL",
        placeholder="ntfys://ntfy.sh/TOPIC",
        hint="ntfy, email, Telegram, Slack and more: appriseit.com/services",
        validate=_validate_url,
    ),
)


def add(flow: SetupFlow, typed: Mapping[str, str] = {}, error: str = "") -> None:
    """Opens the form for a new contact. After an `error`, the form reopens with the `typed` values."""

    def submit(values: Mapping[str, str]) -> None:
        flow.specs.run_in_background(_store(flow, values))

    fields = [*CONTACT_FIELDS, *flow.mesh_fields()]
    fields = [replace(field, value=typed.get(field.name, field.value)) for field in fields]
    form = Form("Add a contact", fields, submit, intro=INTRO, submit_label="test and add")
    form.error = error
    flow.ctx.post(OpenDialog(form))


def _track(flow: SetupFlow, name: str, mesh: str) -> OpEntry:
    """Adds a contact's test notification to the console's list of sent operations, which shows the result."""
    subject = f"{name} in mesh {mesh}"
    entry = flow.ctx.add_sent_op(flow.action_id, subject, subject, "sending a test")
    flow.ctx.request_repaint()
    return entry


async def _store(flow: SetupFlow, values: Mapping[str, str]) -> None:
    ctx = flow.ctx
    name = values["name"]
    mesh = flow.chosen_mesh(values)
    entry = _track(flow, name, mesh)
    warnings: list[str] = []
    try:
        if ctx.read_only or ctx.options.find_signer is None:
            raise LocalError("not sent: read-only mode was switched on")
        signer = await ctx.options.find_signer()
        target = await flow.specs.find_target(mesh)
        client = await target.client.in_mesh(mesh)
        service = await asyncio.to_thread(service_of, values["url"])  # importing Apprise takes a second
        fields = {"name": name, "service": service, "builtin": True, "ping_ms": None, "test": True}
        result = await store_value(
            client, signer, "add_contact", fields, values["url"].encode(), TEST_TIMEOUT_S, warnings.append
        )
    except (QuarterdeckError, TimeoutError) as error:
        entry.finish({"result": "refused", "reason": str(error) or "no response in time"}, ctx.now())
    else:
        entry.finish(result, ctx.now())
    ctx.request_repaint()
    if entry.succeeded:
        warnings += await missed_alerts(client, name)
        if warnings:
            ctx.show_status(clean("; ".join(warnings)))
    elif flow.overlays.current is None:
        entry.seen = True
        add(flow, values, clean(entry.reason))


def test(flow: SetupFlow) -> None:
    name = flow.view.name_text()
    if name:
        flow.specs.run_in_background(_test(flow, name, flow.view.mesh_name()))
    else:
        flow.ctx.show_status("no contact is selected")


async def _test(flow: SetupFlow, name: str, mesh: str) -> None:
    entry = _track(flow, name, mesh)
    outcome: dict[str, str] = {}
    try:
        target = await flow.specs.find_target(mesh)
        response = await send_test(await target.client.in_mesh(mesh), name)
    except (QuarterdeckError, TimeoutError) as error:
        outcome = {"result": "failed", "reason": str(error) or "no response in time"}
    else:
        for row in response["rows"]:
            if row["error"] is None:
                outcome = {"result": "done", "reason": f"{row['node']} sent a test"}
            else:
                reason = f"{row['node']} could not send the test: {row['error']}"
                outcome = {"result": "failed", "reason": reason}
    entry.finish(outcome, flow.ctx.now())
    flow.ctx.request_repaint()
