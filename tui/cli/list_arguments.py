"""The arguments that every list command takes: hosts, a filter on its own columns, and `--since` if its rows have a time."""

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import click

from tui.cli.common import complete_node_names, run_async
from tui.cli.help_layout import QdGroup
from tui.cli.row_selection import EVERYTHING, ListArguments
from tui.cli.time_options import time_option
from tui.exit_codes import closest_match
from tui.ops.scope import Scope
lazy from tui.cli.list_selection import select_rows

HELP = (
    "NODE: the name of a host, `all`, or a filter of hosts such as tag.zone=a. "
    "FILTER: a condition on a column of this list; see `qd view --help`."
)
HAS_SUBCOMMAND = "tui.cli.list_arguments.has_subcommand"


def list_arguments(declared: ListArguments) -> Callable[[Callable[..., Any]], Any]:
    """Adds host and filter arguments to a list command, which receives them as `selection`. Apply it below `@scoped`."""

    def decorate(command: Callable[..., Any]) -> Any:
        @functools.wraps(command)
        def wrapped(
            *, scope: Scope, words: Sequence[str] = (), since: int | None = None, **kwargs: Any
        ) -> Any:
            selection = EVERYTHING
            has_subcommand = click.get_current_context().invoked_subcommand is not None
            if (words or since is not None) and not has_subcommand:
                selection = run_async(select_rows(scope, declared, words, since))
            return command(scope=scope, selection=selection, **kwargs)

        wrapped.__doc__ = _with_help(command.__doc__ or "")
        wrapped.list_arguments = declared  # type: ignore[attr-defined]
        decorated = wrapped
        if declared.time_key:
            since = time_option("since", "Only rows since this time", declared.default_since)
            decorated = since(decorated)
        words = click.argument("words", nargs=-1, metavar="[NODE|FILTER]...", shell_complete=_complete_word)
        return words(decorated)

    return decorate


def _with_help(text: str) -> str:
    """Inserts the explanation of NODE and FILTER into a command's help, before the examples."""
    description, mark, examples = inspect.cleandoc(text).partition("\b\nExample")
    return f"{description.rstrip()}\n\n{HELP}\n\n{mark}{examples}"


def _complete_word(ctx: click.Context, param: click.Parameter, incomplete: str) -> list[str]:
    is_first_word_of_group = isinstance(ctx.command, ListGroup) and not ctx.params.get("words")
    subcommands = sorted(getattr(ctx.command, "commands", ())) if is_first_word_of_group else []
    matches = [name for name in subcommands if name.startswith(incomplete)]
    return matches + complete_node_names(ctx, param, incomplete)


class ListGroup(QdGroup):
    """A list command that takes either host and filter arguments, or a subcommand."""

    aliases: Mapping[str, str] = {}
    """Other spellings of subcommands, which the help doesn't list."""

    def __init__(self, *args: Any, **options: Any) -> None:
        options |= {"invoke_without_command": True, "subcommand_metavar": "| COMMAND [ARGS]..."}
        super().__init__(*args, **options)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return super().get_command(ctx, self.aliases.get(cmd_name, cmd_name))

    def names_subcommand(self, ctx: click.Context, positional: Sequence[str], args: Sequence[str]) -> bool:
        """Returns True if the first positional argument is meant as a subcommand rather than a host name.

        A misspelt subcommand counts too, so that its arguments aren't looked up as hosts.
        """
        if not positional:
            return False
        word = positional[0]
        is_misspelt = len(positional) > 1 and closest_match(word, self.commands) is not None
        return self.get_command(ctx, word) is not None or is_misspelt or word in ("list", "ls")

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        has_subcommand = self.names_subcommand(ctx, self._positional(args), args)
        ctx.meta[HAS_SUBCOMMAND] = has_subcommand
        ctx.allow_interspersed_args = not has_subcommand
        return super().parse_args(ctx, args)

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        params = super().get_params(ctx)
        if ctx.meta.get(HAS_SUBCOMMAND):
            return [param for param in params if isinstance(param, click.Option)]
        return params

    def _positional(self, args: list[str]) -> list[str]:
        """Returns the arguments without the group's own options."""
        options = {
            name: param for param in self.params if isinstance(param, click.Option) for name in param.opts
        }
        positional = []
        remaining = iter(args)
        for argument in remaining:
            option = options.get(argument.partition("=")[0])
            if option is None:
                positional.append(argument)
            elif not option.is_flag and "=" not in argument:
                next(remaining, None)
        return positional
