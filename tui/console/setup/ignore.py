"""Adds the selected services or disks to the ignore lists of `[[host]]`."""

import glob
from collections.abc import Mapping, Sequence

from agent.views.lists.daemons import DaemonRow
from agent.views.lists.disks import DiskRow
from discovery.text import clean
from discovery.wording import some_names
from tui.console.dialogs.form import Form
from tui.console.messages import OpenDialog
from tui.console.screens.tables import selected_rows
from tui.console.setup.flow import SetupFlow, choice_field
from tui.model.spec.spec_edits import Ignore

ALL_HOSTS = "all hosts"


def ignore(flow: SetupFlow) -> None:
    disks = selected_rows(flow.view, DiskRow)
    services = [row for row in flow.view.daemon_targets() if row.kind != "daemon"]
    rows: Sequence[DiskRow | DaemonRow] = disks or services
    refusal = _refusal(flow, rows)
    if refusal:
        flow.ctx.show_status(f"ignore: {refusal}", "error")
        return
    mesh = rows[0].mesh
    key = "ignore_disks" if disks else "ignore_services"
    names = clean(some_names(dict.fromkeys(map(_name, rows)), 3))
    host_count = len({row.node for row in rows})
    hosts = rows[0].node if host_count == 1 else f"their {host_count} hosts"

    def submit(values: Mapping[str, str]) -> None:
        patterns: dict[str, list[str]] = {}
        for row in rows:
            selector = "" if values["on"] == ALL_HOSTS else f"node={row.node}"
            patterns.setdefault(selector, []).append(glob.escape(_name(row)))
        flow.specs.propose(mesh, f"Ignore {names} in mesh {mesh}?", Ignore(key, patterns))

    intro = f"No more alerts for {names}. To undo this, remove the name from `{key}` in the spec."
    field = choice_field("on", "On", [hosts, ALL_HOSTS], hosts)
    form = Form(f"Ignore {names} in mesh {mesh}", [field], submit, intro=intro, submit_label="preview")
    flow.ctx.post(OpenDialog(form))


def _name(row: DiskRow | DaemonRow) -> str:
    if isinstance(row, DiskRow):
        return row.fields.mount
    return row.op_name if row.fields.shares_name else row.name


def _refusal(flow: SetupFlow, rows: Sequence[DiskRow | DaemonRow]) -> str:
    """Returns why these disks or services can't be added to the spec's ignore lists; empty if they can."""
    if not rows:
        return "select a unit, a container or a disk; daemons of the spec always alert"
    if len({row.mesh for row in rows}) > 1:
        return "each mesh has its own spec; mark rows of one mesh"
    for row in rows:
        host = flow.ctx.fleet.rows.get(row.node_id)
        if host is not None and host.fields.max_role not in (None, "admin"):
            return f"{host.name} has a max_role below admin and ignores `[[host]]`; edit its config.toml"
    return ""
