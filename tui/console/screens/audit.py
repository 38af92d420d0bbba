"""The Audit view: every recorded operation, newest first, with its outcome and signature status."""

from functools import partial

from agent.protocol.lists.listing import Listing
from agent.text import formatting
from agent.views.drawing.spans import Line
from agent.views.events.logs import sources_locator
from agent.views.fleet.node_row import NodeRow
from agent.views.lists import audit
from agent.views.lists.audit import AUDIT_VIEW, AuditHistory, merge_histories
from tui.client.meshes.mesh_requests import MeshResponses, request_from_meshes
from tui.console.context import ConsoleContext
from tui.console.keymap import Action
from tui.console.messages import OpenAppliedSpec, OpenView
from tui.console.screens.list_view import ListView
from tui.model.line_layout import join, labelled_lines
lazy from tui.client.client import Client


class AuditView(ListView[audit.AuditRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, AUDIT_VIEW)
        self._histories: dict[str, AuditHistory] = {}
        self._meshes: list[str] = []
        """The meshes of the last request."""

    def new_model(self) -> audit.Audit:
        return self.ctx.audit

    async def ask(self, client: Client) -> dict[str, object]:
        """Fetches each mesh's new audit records, and returns them merged with the records fetched earlier."""
        mesh = self._mesh()
        self._meshes = [mesh] if mesh is not None else await client.mesh_names()
        responses = await request_from_meshes(
            self._meshes,
            partial(self._fetch_history, client),
            lambda early: self.poll.show_partial(self._merge(early)),
        )
        return self._merge(responses)

    def _merge(self, responses: MeshResponses[AuditHistory]) -> dict[str, object]:
        names = {row.id: row.name for row in self.ctx.fleet.rows.values()}
        histories = [history for mesh, history in self._histories.items() if mesh in self._meshes]
        results = list(responses.results.values())
        answered_by = results[0].answered_by if len(results) == 1 else ""
        gaps = Listing.join(Listing(missing=responses.missing()), *(history.gaps for history in histories))
        return {
            **next(gaps.parts(1)),
            "rows": merge_histories(histories),
            "answered_by": answered_by,
            "names": names,
        }

    async def _fetch_history(self, client: Client, mesh: str) -> AuditHistory:
        client = await client.in_mesh(mesh)
        history = self._histories.setdefault(mesh, AuditHistory(mesh))
        offset = history.next_offset(client.name)
        response = await client.audit(mesh, offset)
        history.gaps = Listing.join({**response, "rows": []})
        if not history.apply(client.name, offset, response["rows"]):
            # The new records don't continue the known ones, so all are fetched again.
            response = await client.audit(mesh)
            history.apply(client.name, 0, response["rows"])
        return history

    def other_mesh(self) -> None:
        self.ctx.audit.clear()
        self._fresh()

    def _only_queried_mesh(self) -> str:
        """Returns the connected mesh's name if the view covers several meshes but can query only this one; else empty."""
        fleet = self.ctx.fleet
        has_unqueried_meshes = len(self._meshes) == 1 and len(fleet.meshes()) > 1
        return fleet.mesh if has_unqueried_meshes and self._mesh() is None else ""

    def summary(self) -> Line:
        summary = self.ctx.audit.summary()
        mesh = self._only_queried_mesh()
        if not mesh or self.ctx.audit.last_response_at is None:
            return summary
        return join([[(f"of {mesh}", "accent")], summary])

    def detail_lines(self, item: audit.AuditRow, width: int) -> list[Line]:
        record = item.fields
        outcome = record.outcome or "no outcome on record"
        fields = [
            ("Command", " on ".join(filter(None, (item.op, item.affects)))),
            ("Result", ": ".join(filter(None, (outcome, item.reason)))),
            ("Operator", record.operator or "unknown"),
            ("Key", record.fingerprint or ""),
            ("Signature", "not stored" if record.verified is None else item.signature),
            ("Time", formatting.date(item.at_ms)),
            ("ID", record.op_id or ""),
            ("Recorded by", item.by_node),
        ]
        lines = labelled_lines(fields, width)
        if len(lines) > self.whole.size.height:
            return super().detail_lines(item, width)
        return lines

    def row(self) -> NodeRow | None:
        entry = self.table.current
        return None if entry is None else self.ctx.fleet.rows.get(entry.fields.target or "")

    def do_open(self) -> None:
        """Opens the details of the selected operation.

        These are the changes of an applied spec, the output of a failed command, or otherwise the page of the node.
        """
        entry = self.table.current
        if entry is not None and entry.spec_id:
            self.ctx.post(OpenAppliedSpec(entry.mesh, entry.spec_id))
        elif entry is not None and entry.output_log:
            node, _, log = entry.output_log.partition("/")
            row = self.row()
            name = self.log_name(row.id if row else node, node, log)
            self.ctx.post(OpenView("logs", sources_locator([name])))
        else:
            super().do_open()

    def label(self, action: Action) -> str:
        entry = self.table.current
        if action.id == "open" and entry is not None and (entry.spec_id or entry.output_log):
            return "changes" if entry.spec_id else "output"
        return super().label(action)

    def nothing(self) -> list[Line]:
        mesh = self._mesh() or self._only_queried_mesh() or "any visible mesh"
        mesh_option = self.ctx.mesh_option(self._mesh() or self.ctx.fleet.mesh)
        return [
            [(f"   no command is recorded in {mesh}", "text")],
            [(f"   qd audit --export DIR{mesh_option}", "name"), (" saves files that ssh-keygen can verify", "soft")],
        ]  # fmt: skip
