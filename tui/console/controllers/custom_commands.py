"""Runs the user's own commands on the selected row, in the terminal."""

import sys
from collections.abc import Callable, Sequence
from functools import partial

from agent.protocol.settings.option_parsers import host_port
from agent.views.fleet.node_row import NodeRow
from agent.views.registry import VIEWS
from agent.views.tables.table import Table
from discovery.errors import LocalError
from discovery.text import clean
from tui.console.context import ConsoleContext
from tui.console.keymap import Action
from tui.console.navigator import Navigator
from tui.console.suspend import Suspend
from tui.model.ops.command_config import CustomCommand, fill_program, read_commands
lazy from tui.client.shells.foreground import run_in_terminal
lazy from tui.client.ssh.openssh import without_sharing
lazy from tui.model.services.compose_projects import ProjectRow, expand_projects

NODE_FIELDS = ("ip", "port", "host")
"""Additional fields of every row that belongs to a node."""
FLEET_LIKE_VIEWS = ("map", "node")
FIRST_FOOTER_POSITION = 30


def fields_of(view: str) -> tuple[str, ...]:
    """Returns the placeholder names that a user-defined command can use in `view`, such as its column keys."""
    spec = VIEWS["fleet" if view in FLEET_LIKE_VIEWS else view]
    column_keys = [column.key for column in (*spec.columns, *spec.hidden)]
    return (*column_keys, *NODE_FIELDS)


class CustomCommands:
    """Adds the `[[command]]` entries of the configuration to the keymap, and runs them."""

    def __init__(self, ctx: ConsoleContext, navigator: Navigator, suspend: Suspend) -> None:
        self.ctx = ctx
        self._navigator = navigator
        self._suspend = suspend
        self.handlers: dict[str, Callable[[], None]] = {}
        """By action id."""
        self.errors: Sequence[str] = ()
        if ctx.options.commands not in (None, []):  # registering imports every view
            self._register(ctx.options.commands)

    def _register(self, entries: object) -> None:
        fields = {view: fields_of(view) for view in (*VIEWS, "node")}
        commands, self.errors = read_commands(entries, fields, self._key_in_use)
        for index, command in enumerate(commands):
            action = Action(
                id=f"own_{index}",
                keys=(command.key,),
                label=command.title,
                about=f"{command.title}: {' '.join(command.program)}",
                group="Act",
                views=command.views,
                hint=FIRST_FOOTER_POSITION + index,
            )
            self.ctx.keymap.bind(action)
            self.handlers[action.id] = partial(self.run, command)

    def _key_in_use(self, key: str, views: frozenset[str]) -> str:
        action = self.ctx.keymap.reserved_by(key, views)
        return action.label if action else ""

    def run(self, command: CustomCommand) -> None:
        """Runs the command in the terminal, once for each marked row or for the selected row."""
        if self.ctx.read_only or self.ctx.options.visiting:
            self.ctx.show_status("custom commands don't run in read-only mode or in a console over ssh")
            return
        try:
            argvs = [fill_program(command.program, fields) for fields in self._selected_fields()]
        except LocalError as error:
            self.ctx.show_status(f"{command.title}: {error}", "error")
            return
        self.ctx.start_task(self._run_all(command, argvs))

    async def _run_all(self, command: CustomCommand, argvs: list[list[str]]) -> None:
        try:
            statuses = await self._suspend.run_suspended(
                lambda: [_run_and_wait(command, argv) for argv in argvs]
            )
        except LocalError as error:
            self.ctx.show_status(f"{command.title}: {error}", "error")
            return
        if statuses is not None:
            role = "error" if any(statuses) else "text"
            self.ctx.show_status(f"{command.title}: exit status {', '.join(map(str, statuses))}", role)

    def _selected_fields(self) -> list[dict[str, str]]:
        """Returns the placeholder values for each marked row, or else for the selected row.

        A Compose project counts as one row per container.
        """

        view = self._navigator.current
        table = getattr(view, "table", None)
        if not isinstance(table, Table) or view.view not in VIEWS:
            return [self._fields(view.row(), view.row(), "fleet")]
        if isinstance(table.current, NodeRow):  # the Map's cursor is not that of its table
            return [self._fields(node, node, view.view) for node in view.chosen_nodes()]
        items = table.targets()
        if any(isinstance(item, ProjectRow) for item in items):
            items = expand_projects(items)
        elif not table.marks:
            return [self._fields(table.current, view.row(), view.view)]
        rows = []
        for item in items:
            node = item if isinstance(item, NodeRow) else self.ctx.fleet.rows.get(item.node_id)
            rows.append(self._fields(item, node, view.view))
        return rows

    def _fields(self, item: object, node: NodeRow | None, view_name: str) -> dict[str, str]:
        """Returns the values for a user-defined command's placeholders, from the table row `item` and its node."""
        if item is None:
            return {}
        spec = VIEWS[view_name]
        now = self.ctx.now()
        fields = {column.key: text_of(column.value(item, now)) for column in (*spec.columns, *spec.hidden)}
        if node is None:
            return fields
        fields.setdefault("host", node.host)
        for key, value in node.tags.items():
            fields[f"tag.{key}"] = clean(value)
        try:
            ip, port = host_port(node.fields.addr or "")
        except ValueError:
            return fields  # the node's address is unknown
        return fields | {"ip": ip, "port": str(port)}


def _run_and_wait(command: CustomCommand, argv: list[str]) -> int:
    """Runs the command. With `wait`, keeps its output on the terminal until the user presses Enter."""
    status = run_in_terminal(without_sharing(argv))
    if command.wait:
        print(f"\n{command.title}: exit status {status}. Enter returns to the console.", end="", flush=True)
        sys.stdin.readline()
    return status


def text_of(value: object) -> str:
    """Formats a column's value as a program argument."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.15g}"
    return str(value)
