"""Decides which operations the console offers, and opens the confirmation dialog for each kind of target."""

from agent.protocol.ops.job_args import JobRef
from agent.protocol.ops.message import VERBS
from agent.protocol.ops.op_args import Ack, Service, Silence, Unit
from tui.console.context import ConsoleContext
from tui.console.export import export_refusal
from tui.console.keymap import SETUP_VERBS, Action
from tui.console.navigator import Navigator
from tui.console.ops.dispatcher import OpDispatcher, SendOp, node_of_mesh
from tui.console.ops.flow import OpFlow
from tui.console.ops.read_only_hosts import refusal_of_all
from tui.console.ops.run_ops import RunOps
from tui.console.overlays import Overlays
from tui.ops.permissions import Permissions
lazy from tui.console.ops import alert_ops, job_ops, node_ops, service_ops


class ConsoleOps:
    """Starts the operations that the user requests in the console, such as draining a node.

    Refuses them in read-only mode, or while no agent is connected. `OpDispatcher` checks both again before sending.
    """

    def __init__(
        self, ctx: ConsoleContext, navigator: Navigator, overlays: Overlays, send_op: SendOp
    ) -> None:
        self.ctx = ctx
        self.rights = Permissions(ctx.options.rights, ctx.request_repaint)
        self._navigator = navigator
        self._overlays = overlays
        self._dispatcher = OpDispatcher(ctx, send_op)
        self.runs = RunOps(ctx)

    def ask(self, verb: str, action_id: str = "") -> None:
        """Asks the user to confirm the operation `verb` on the marked rows, or else on the row under the cursor.

        `action_id` distinguishes actions with the same verb: `patch` and `reboot` both have the verb `job`.
        """
        refusal = self.refusal()
        # `run` is refused after its prompt, because the letters of the command would otherwise act as console keys.
        if not refusal and verb != "run":
            refusal = refusal_of_all(self.ctx, self._navigator.current, verb)
        if refusal:
            self.ctx.show_status(refusal, "error")
            return
        flow = OpFlow(verb, self.ctx, self._navigator.current, self._overlays, self.rights, self._dispatcher)
        args_type = VERBS[verb].args
        if action_id in ("images_update", "images_rollback"):
            job_ops.confirm_image_job(flow, action_id)
        elif verb == "job":
            job_ops.confirm_new_job(flow, action_id, flow.view.chosen_nodes())
        elif verb == "run":
            self.runs.ask(flow)
        elif action_id == "silence":
            alert_ops.confirm_silence(flow)
        elif args_type in (Ack, Silence):
            alert_ops.confirm_alert_op(flow)
        elif args_type is JobRef:
            job_ops.confirm_job_control(flow, retry=action_id == "op_job_retry")
        elif args_type in (Service, Unit):
            service_ops.confirm_service_op(flow)
        elif verb == "stop_process":
            service_ops.confirm_process_stop(flow, flow.view.process_targets(), "TERM")
        else:
            node_ops.confirm_node_op(flow)

    def refusal(self) -> str:
        """Returns why no operation can be sent now, or an empty string."""
        ctx = self.ctx
        if ctx.options.read_only:
            return f"read-only mode: no commands are sent; {ctx.options.unlocked_by}"
        if ctx.read_only:
            return f"read-only mode: no commands are sent; {ctx.key_of('read_only')} turns it off"
        if ctx.session.client is None:
            return "no agent connected: the command can't be sent now"
        return ""

    def offers(self, action: Action) -> bool:
        """Returns True if footer, menu, help and palette should list an action."""
        ctx = self.ctx
        if action.id in SETUP_VERBS:
            return self._offers_setup(SETUP_VERBS[action.id])
        if not action.verb:
            return action.id != "export" or not export_refusal(ctx)
        if refusal_of_all(ctx, self._navigator.current, action.verb):
            return False
        selected = self._navigator.current.row()
        agent = ctx.fleet.rows.get(ctx.fleet.my_id)
        # Roles are per mesh, so the connected agent can report them for all nodes of its own mesh.
        in_own_mesh = selected is None or (agent is not None and agent.mesh == selected.mesh)
        self.rights.prefetch(ctx.session.client, agent if in_own_mesh else selected)
        return not ctx.read_only and self.rights.may(action.verb, selected)

    def _offers_setup(self, verb: str | None) -> bool:
        ctx = self.ctx
        if ctx.read_only or ctx.options.visiting:
            return False
        mesh = self._navigator.current.mesh_name() or ctx.fleet.mesh
        node = ctx.fleet.rows.get(node_of_mesh(ctx, mesh) or "")
        self.rights.prefetch(ctx.session.client, node)
        return verb is None or self.rights.may(verb, node)

    def toggle_read_only(self) -> None:
        """Turns read-only mode on or off. If the console was started in read-only mode, the mode stays on."""
        ctx = self.ctx
        if ctx.options.read_only:
            ctx.show_status(f"read-only stays on: {ctx.options.unlocked_by}")
            return
        ctx.read_only = not ctx.read_only
        if ctx.read_only:
            ctx.show_status("read-only mode: no commands are sent")
        else:
            ctx.show_status("read-only mode is off: commands can be sent")
