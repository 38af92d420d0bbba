"""Starts nodes on this machine from the console, and shows placeholder rows until their mesh lists them."""

from __future__ import annotations  # noqa: TID251

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from agent.system.install.systemd_unit import NAME as UNIT
from agent.text import formatting
from agent.views.fleet.fleet_state import FleetChange
from agent.views.fleet.node_row import NodeRow
from discovery.error_log import log_error
from discovery.errors import LocalError, QuarterdeckError
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.messages import FleetChanged, OpenDialog
from tui.console.navigator import Navigator
from tui.console.suspend import START, Suspend
from tui.console.terminal.clipboard import copy
from tui.model.ops.op_list import OpEntry
lazy from agent.protocol.api.nodes import NodeIdentity
lazy from agent.system.home import RunEntry
lazy from agent.system.home.spawn import NodeSlot
lazy from discovery.identity import check_kind
lazy from tui.client.local.spawner import StartedNode
lazy from tui.console.dialogs.base import Choice, Command
lazy from tui.console.dialogs.form import Field, Form

logger = logging.getLogger(__name__)

BRIDGE_S = 60.0
"""A started node is shown for this long before its mesh reports it."""
KINDS = ("compute", "broker", "gateway", "registry", "console")
"""Suggestions; any word of a-z, 0-9 and - is a kind."""
ABOUT = "Starts an agent on this host, with your configuration folder."


class LocalNode(NamedTuple):
    """A stopped or hung node of this machine."""

    row: NodeRow
    slot: NodeSlot | None
    hung_process: RunEntry | None


class NodeStart:
    """Handles the console's actions that start a new local node, or restart a dead or hung node."""

    def __init__(self, ctx: ConsoleContext, navigator: Navigator, suspend: Suspend) -> None:
        self.ctx = ctx
        self._navigator = navigator
        self._suspend = suspend
        self._spawner = ctx.options.spawner
        self._bridged: dict[str, tuple[NodeIdentity, StartedNode, float]] = {}
        """Node id → its row, the started process, and the time, for nodes that the mesh doesn't show yet."""

    def ask(self) -> None:
        """Opens the form for starting a node on this machine, or shows a status message if that is impossible."""
        ctx = self.ctx
        if ctx.read_only:
            ctx.show_status("read-only mode: nodes can't be started", "error")
            return
        if self._spawner is None:
            ctx.show_status("no configuration folder here: a node can't be started", "error")
            return
        if ctx.session.client is not None and self._spawner.is_remote(ctx.session.client):
            ctx.show_status(
                f"{ctx.session.agent} uses another configuration folder: "
                f"run `qd spawn{ctx.mesh_option(ctx.fleet.mesh)}` on its host instead",
                "error",
            )
            return
        meshes = self._spawner.meshes()
        if not meshes:
            ctx.show_status("there is no mesh yet: `qd init` creates one", "error")
            return
        self._open_spawn_form(meshes, is_temporary=self._spawner.ends_with_caller)

    def _open_spawn_form(self, meshes: list[str], *, is_temporary: bool) -> None:
        ctx = self.ctx

        def check_mesh(mesh: str) -> None:
            if mesh not in meshes:
                raise LocalError(
                    f"no keys for {mesh or 'a mesh without a name'} in your configuration folder"
                )

        def start(values: Mapping[str, str]) -> None:
            mesh, kind = values["mesh"], values["kind"]
            entry = ctx.add_sent_op("spawn", "", f"{mesh} {kind}", "starting")
            ctx.start_task(self._start_and_wait(entry, mesh, kind, (), None))

        view = self._navigator.current
        preferred_meshes = (view.mesh_name(), view.locator.mesh, ctx.scope, ctx.fleet.mesh)
        default_mesh = next((mesh for mesh in preferred_meshes if mesh in meshes), meshes[0])
        fields = [
            Field("mesh", "Mesh", default_mesh, choices=meshes, validate=check_mesh),
            Field("kind", "Kind", KINDS[0], choices=KINDS, validate=check_kind),
        ]
        lifetime = "stops when" if is_temporary else "keeps running after"
        form = Form(
            "Start a node here",
            fields,
            start,
            intro=f"{ABOUT} It {lifetime} you quit the console.",
            submit_label="start",
            focus="kind" if len(meshes) == 1 else "mesh",
        )
        ctx.post(OpenDialog(form))

    def revive(self, rows: Sequence[NodeRow]) -> None:
        """Offers to start dead nodes again: local ones directly, others over the operator's ssh."""
        stopped = [row for row in rows if not row.present]
        if not rows:
            self.ctx.show_status("no host selected")
        elif not stopped:
            self.ctx.show_status(
                f"{rows[0].name} is running: only a dead host or one that left can be started"
            )
        elif self.ctx.read_only:
            self.ctx.show_status("read-only mode: nodes can't be started", "error")
        elif len(stopped) == 1:
            self._revive_one(stopped[0])
        else:
            self._revive_several(stopped)

    def _find_local(self, row: NodeRow) -> LocalNode | None:
        if self._spawner is None:
            return None
        slot = self._spawner.slot(row)
        process = self._spawner.running(row)
        if slot is None and process is None:
            return None
        return LocalNode(row, slot, process)

    def _revive_one(self, row: NodeRow) -> None:
        ctx = self.ctx
        local = self._find_local(row)
        choices = []
        if local is None:
            unit = UNIT.removesuffix(".service")
            command = f"qd{ctx.mesh_option(row.mesh)} ssh {row.name} sudo systemctl start {unit}"
            advice = f"Start its agent on its host ({row.host or 'unknown'}) with: {command}"
            if ctx.options.shell_command is not None:
                choices.append(
                    Command("enter", "run it with your ssh", partial(self._suspend.shell, [row], (START,)))
                )
            choices.append(Command("y", "copy the command", partial(self._copy, command)))
        elif local.hung_process is not None:
            advice = (
                f"Its process {local.hung_process.pid} is still running on this machine, but doesn't respond."
            )
            choices.append(Command("enter", "kill and restart it", partial(self._start_local, local)))
        else:
            advice = "It belongs to this machine: its agent starts here again, as the same node."
            choices.append(Command("enter", "start", partial(self._start_local, local)))
        state = f"{row.name}: {row.word} for {formatting.age(row.since_ms(ctx.now()))}"
        ctx.post(OpenDialog(Choice(f"Start {row.name}", f"{state}. {advice}", choices)))

    def _revive_several(self, rows: Sequence[NodeRow]) -> None:
        local_nodes: list[LocalNode] = []
        remote_rows: list[NodeRow] = []
        for row in rows:
            local = self._find_local(row)
            if local is None:
                remote_rows.append(row)
            else:
                local_nodes.append(local)

        def start() -> None:
            for node in local_nodes:
                self._start_local(node)
            if remote_rows:
                self._suspend.shell(remote_rows, (START,))
            self._navigator.current.clear_marks()

        sentences = []
        if local_nodes:
            sentences.append(f"On this machine: {', '.join(node.row.name for node in local_nodes)}.")
        if remote_rows:
            sentences.append(
                f"With your ssh, one after the other: {', '.join(row.name for row in remote_rows)}."
            )
        question = Choice(f"Start {len(rows)} hosts", " ".join(sentences), [("enter", "start", start)])
        self.ctx.post(OpenDialog(question))

    def _copy(self, text: str) -> None:
        self.ctx.show_status(copy(self._navigator.current.app, text))

    def _start_local(self, node: LocalNode) -> None:
        row = node.row
        entry = self.ctx.add_sent_op("start", "", row.name, "starting")
        if node.hung_process is None:
            tags = tuple(row.tags.items())
            self.ctx.start_task(self._start_and_wait(entry, row.mesh, row.kind, tags, node.slot))
        else:
            self.ctx.start_task(self._restart(entry, node.hung_process))

    async def _restart(self, entry: OpEntry, running: RunEntry) -> None:
        """Restarts a hung node on this machine, and records the result in `entry`."""
        assert self._spawner is not None
        try:
            if self.ctx.read_only:
                raise LocalError("not started: read-only mode was switched on")
            await self._spawner.restart(running)
            result = {"result": "done", "state": "answers"}
        except QuarterdeckError as error:
            result = {"result": "failed", "reason": str(error)}
        entry.finish(result, self.ctx.now())
        self.ctx.request_repaint()

    async def _start_and_wait(
        self, entry: OpEntry, mesh: str, kind: str, tags: Sequence[tuple[str, str]], slot: NodeSlot | None
    ) -> None:
        """Starts a local node and waits until it responds. Records the progress and result in `entry`.

        If the node fails to start, the result has its last log lines.
        """
        assert self._spawner is not None
        ctx = self.ctx
        started: StartedNode | None = None
        try:
            if ctx.read_only:
                result = {"result": "refused", "reason": "not started: read-only mode was switched on"}
            else:
                started = await self._spawner.start(mesh, kind, tags, slot)
                entry.stage = "started, waiting for a response"
                if started.id:
                    entry.target = started.id
                    entry.name = clean(started.name)
                    self._show_placeholder(started)
                ctx.request_repaint()
                identity = await self._spawner.wait_until_ready(started)
                entry.target = clean(identity["id"])
                entry.name = clean(identity["name"])
                result = {"result": "done", "state": "answers"}
        except QuarterdeckError as error:
            result = {"result": "failed", "reason": str(error)}
        except asyncio.CancelledError:
            entry.finish({"result": "unknown", "reason": "the console was closed"}, ctx.now())
            raise
        except Exception as error:
            log_error(logger, "starting a node", error)
            # An unexpected error fails this start, but must not crash the console.
            result = {"result": "failed", "reason": clean(f"{type(error).__name__}: {error}".splitlines()[0])}
        entry.finish(result, ctx.now())
        if started is not None and not started.running:
            self._bridged.pop(started.id, None)
            ctx.post(FleetChanged(ctx.fleet.remove_spawned(started.id)))
        ctx.request_repaint()

    def _show_placeholder(self, started: StartedNode) -> None:
        ctx = self.ctx
        row: NodeIdentity = {
            "id": started.id,
            "name": started.name,
            "mesh": started.mesh,
            "kind": started.kind,
        }
        self._bridged[started.id] = (row, started, ctx.now())
        ctx.post(FleetChanged(ctx.fleet.add_spawned(row, ctx.now())))

    def bridge(self) -> FleetChange:
        """Updates the placeholder rows of newly started nodes, and returns the resulting change to the fleet.

        A placeholder row is shown until the mesh reports the node, the node exits, or BRIDGE_S seconds have passed.
        """
        change = FleetChange()
        fleet = self.ctx.fleet
        now = self.ctx.now()
        for node, (row, started, since) in list(self._bridged.items()):
            known = fleet.rows.get(node)
            if known is not None and known.fields.source != "spawned":
                del self._bridged[node]
            elif not started.running or now - since > BRIDGE_S:
                del self._bridged[node]
                change.merge(fleet.remove_spawned(node))
            else:
                with contextlib.suppress(KeyError):
                    change.merge(fleet.add_spawned(row, now, since_ms=round((now - since) * 1000)))
        return change
