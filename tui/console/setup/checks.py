"""Adds, pauses, resumes and removes checks, and offers the checks that hosts suggest."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from agent.protocol.lists.listing import Query
from agent.protocol.lists.suggestions import SUGGESTIONS
from agent.views.lists.checks import CheckRow
from discovery.errors import LocalError
from discovery.text import clean
from discovery.wording import counted, some_names
from tui.console.dialogs.checklists import Pick
from tui.console.dialogs.form import SHORT_FIELD, Field, Form
from tui.console.messages import ClearStatus, OpenDialog
from tui.console.setup.flow import SetupFlow
from tui.console.spec.spec_editor import TIMEOUT_S
from tui.model.spec.check_entries import Entry
from tui.model.spec.spec_edits import AddChecks, RemoveCheck, SetCheckEnabled, parse_check, split_url_keys
from tui.model.spec.suggested_checks import suggested_entries
from tui.ops.apply_spec import read_current

EXAMPLE_URL = "https://shop.example.org"
CHECK_FIELDS = (
    Field("name", "Name", placeholder="shop"),
    Field(
        "url",
        "URL",
        placeholder=EXAMPLE_URL,
        hint="or tcp://HOST:PORT, tls://HOST:PORT, dns://NAME, ping://HOST",
    ),
    Field("contains", "Contains", placeholder="optional: text that the response must contain"),
    Field("every", "Every", placeholder="1m", cells=SHORT_FIELD),
    Field(
        "on",
        "From",
        placeholder="any host",
        hint="the hosts that probe, such as node=web-1 or tag.site=outside",
    ),
)


def add(flow: SetupFlow, typed: Mapping[str, str] = {}, error: str = "") -> None:
    """Opens the form for a new check. After an `error`, the form reopens with the `typed` values."""

    def validate(key: str, text: str) -> None:
        if not text and key in ("name", "url"):
            raise ValueError("required")
        if key == "url" and split_url_keys(text)[1]:
            raise ValueError("contains a key; use `qd checks add`, which stores the key as a secret")
        # Only the fields up to this one count, so that an error appears at the field that causes it.
        values = {"url": EXAMPLE_URL}
        for field in CHECK_FIELDS:
            values[field.name] = form.fields[field.name].value
            if field.name == key:
                break
        try:
            parse_check(_entry(values))
        except LocalError as invalid:
            message = str(invalid).removeprefix(f"check {values['name']}: ").removeprefix(f"`{key}`: ")
            raise ValueError(message) from invalid

    def submit(values: Mapping[str, str]) -> None:
        mesh = flow.chosen_mesh(values)
        title = f"Add check {values['name']} to mesh {mesh}?"
        flow.specs.propose(mesh, title, AddChecks([_entry(values)]), partial(add, flow, values))

    fields = [replace(field, validate=partial(validate, field.name)) for field in CHECK_FIELDS]
    fields = [
        replace(field, value=typed.get(field.name, field.value)) for field in fields + flow.mesh_fields()
    ]
    form = Form("Add a check", fields, submit, submit_label="preview")
    form.error = error
    flow.ctx.post(OpenDialog(form))


def _entry(values: Mapping[str, str]) -> Entry:
    keys = {key: text for key, text in values.items() if text and key not in ("name", "mesh")}
    return Entry(values["name"], keys)


def toggle(flow: SetupFlow) -> None:
    check = _selected(flow)
    if check is not None:
        resumes = check.fields.state == "disabled"
        title = f"{'Resume' if resumes else 'Pause'} check {check.name} in mesh {check.mesh}?"
        flow.specs.propose(check.mesh, title, SetCheckEnabled(check.name, resumes))


def remove(flow: SetupFlow) -> None:
    check = _selected(flow)
    if check is not None:
        title = f"Remove check {check.name} from mesh {check.mesh}?"
        flow.specs.propose(check.mesh, title, RemoveCheck(check.name))


def _selected(flow: SetupFlow) -> CheckRow | None:
    checks = flow.view.check_targets()
    if not checks:
        flow.ctx.show_status("no check is selected")
        return None
    return checks[0]


def suggest(flow: SetupFlow) -> None:
    def scan(values: Mapping[str, str]) -> None:
        mesh = flow.chosen_mesh(values)
        flow.ctx.show_status(f"the hosts of mesh {mesh} are probing their ports…", duration_s=TIMEOUT_S)
        flow.specs.run_in_background(_offer_suggestions(flow, mesh))

    fields = flow.mesh_fields()
    if fields:
        flow.ctx.post(OpenDialog(Form("Suggest checks", fields, scan, submit_label="continue")))
    else:
        scan({})


async def _offer_suggestions(flow: SetupFlow, mesh: str) -> None:
    target = await flow.specs.find_target(mesh)
    client = await target.client.in_mesh(mesh)
    listing = await client.fetch(SUGGESTIONS, Query(mesh=mesh, refresh=True))
    current = await read_current(target, TIMEOUT_S)
    taken = [check.name for check in current.spec.check] if current.spec else []
    suggested = suggested_entries(listing.rows, taken)
    entries = {entry.name: entry for entry in suggested if not entry.off}

    gaps = []
    if listing.missing.names:
        gaps.append(f"no response from {some_names(sorted(listing.missing.names))}")
    if len(entries) < len(suggested):
        omitted = counted(len(suggested) - len(entries), "port")
        gaps.append(f"{omitted} left out: see `qd suggest{flow.ctx.mesh_option(mesh)}`")
    if not entries:
        flow.ctx.show_status("; ".join([f"no checks to suggest in mesh {mesh}", *gaps]))
        return

    def accept(names: list[str]) -> None:
        title = f"Add {counted(len(names), 'check')} to mesh {mesh}?"
        flow.specs.propose(mesh, title, AddChecks([entries[name] for name in names]))

    if flow.overlays.may_open("the suggestions are ready"):
        items = [(name, clean(str(entry.keys["url"]))) for name, entry in entries.items()]
        dialog = Pick(f"Suggested checks for mesh {mesh}", items, accept)
        dialog.error = "; ".join(gaps)
        flow.ctx.post(ClearStatus())
        flow.ctx.post(OpenDialog(dialog))
