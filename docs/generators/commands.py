"""Generates the sections of cli.md on commands and settings."""

import functools
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import click

from agent.protocol.settings.options import AGENT_OPTIONS, CLIENT_OPTIONS, SECTIONS, Option, default_text
from docs.generators.markup import anchor, bullets, code_list, definitions, table, with_default
from tui import exit_codes
from tui.cli.common import COMMON_OPTIONS
from tui.cli.help_layout import is_common
from tui.cli.program import COMMANDS, all_sections, program
from tui.cli.time_options import TIME_HELP

CONTEXT = click.Context(program, info_name="qd")
EXPLAINED_ONCE = (TIME_HELP, "Can be given several times.")
"""Sentences of `--help` that the page replaces by its notation."""


class Flag(NamedTuple):
    """An option of a command."""

    name: str
    usage: str
    """All spellings of the option and its value, as Markdown."""
    help: str


def index() -> Iterator[str]:
    yield bullets(
        f"**{title}:** " + ", ".join(f"[{name}]({anchor(f'qd {name}')})" for name in names)
        for title, names in all_sections().items()
    )


def shared_options() -> Iterator[str]:
    yield f"An option marked with … can be repeated. {TIME_HELP}"
    yield "These options go before the command:"
    yield bullets(f"{flag.usage}: {flag.help}" for flag in _flags(program))
    yield "Nearly every command accepts these options:"
    common = [option for option in CLIENT_OPTIONS if option.name in COMMON_OPTIONS]
    yield bullets(f"{_setting_usage(option)}: {option.help}" for option in common)
    yield 'These options apply only to commands that list them under "Shared":'
    yield bullets(f"{flag.usage}: {flag.help}" for flag in _shared_flags())


def commands() -> Iterator[str]:
    for path, command in _all_commands():
        yield f"### qd {path}"
        arguments = [
            param.make_metavar(CONTEXT) for param in command.params if isinstance(param, click.Argument)
        ]
        yield " ".join((command.help or COMMANDS[path][1]).split("\n\n")[0].split())
        if arguments:
            yield f"Arguments: `{' '.join(arguments)}`"
        if path == "agent":
            yield "The options are the [settings](#settings)."
        else:
            yield _option_list(_flags(command))


def statuses() -> Iterator[str]:
    yield table(("status", "meaning"), ((str(status), text) for status, text in exit_codes.MEANINGS.items()))
    yield "With several targets, `qd` prints every result and exits with the highest status."


def settings() -> Iterator[str]:
    yield (
        "`qd agent` reads `config.toml` in the configuration folder. Environment variables override the file, and flags"
        " override both. In that file, write `--log-level` as `log_level`. In a variable, separate several values by "
        "spaces. Write durations as `250ms`, `30s`, `5m`, `2h`, `7d`, or a number of seconds."
    )
    yield bullets(_setting(option) for option in AGENT_OPTIONS if not option.hidden)
    for name, options in SECTIONS.items():
        yield f"Under `[{name}]` in `config.toml`:"
        yield definitions(
            "key", {option.name: with_default(option.help, default_text(option)) for option in options}
        )


def _all_commands() -> Iterator[tuple[str, click.Command]]:
    """Yields (path, command) for each command and subcommand, in the order of `qd help`."""
    for names in all_sections().values():
        for name in names:
            command = program.get_command(CONTEXT, name)
            assert command is not None
            yield name, command
            if isinstance(command, click.Group):
                for word, subcommand in command.commands.items():
                    yield f"{name} {word}", subcommand


def _flags(command: click.Command) -> list[Flag]:
    options = [param for param in command.params if isinstance(param, click.Option)]
    return [_flag(option) for option in options if not option.hidden and not is_common(option)]


def _flag(option: click.Option) -> Flag:
    usage = "/".join([*option.opts, *option.secondary_opts])
    if not option.is_flag and not option.count:
        usage += f" {option.make_metavar(CONTEXT)}"
    if option.multiple:
        usage += "…"
    text = option.help or ""
    for sentence in EXPLAINED_ONCE:
        text = text.replace(f" {sentence}", "")
    if option.show_default:
        text += f" Default: {option.default}."
    return Flag(max(option.opts, key=len), f"`{usage}`", text)


@functools.cache
def _shared_flags() -> list[Flag]:
    """Returns the options that are identical in several commands. A name with several meanings gets its commonest one."""
    counts = Counter(flag for path, command in _all_commands() if path != "agent" for flag in _flags(command))
    by_name: dict[str, Flag] = {}
    for flag, count in counts.most_common():
        if count > 1:
            by_name.setdefault(flag.name, flag)
    return sorted(by_name.values())


def _option_list(flags: list[Flag]) -> str:
    items = [f"{flag.usage}: {flag.help}" for flag in flags if flag not in _shared_flags()]
    shared = [flag.name for flag in flags if flag in _shared_flags()]
    if shared:
        items.append(f"[Shared](#options): {code_list(shared)}")
    return bullets(items)


def _setting(option: Option) -> str:
    variable = "" if option.command_line_only else f", `{option.variable}`"
    return f"{_setting_usage(option)}{variable}: {with_default(option.help, default_text(option))}"


def _setting_usage(option: Option) -> str:
    value = "" if option.flag else f" {option.metavar or 'TEXT'}"
    repeat_mark = "…" if option.many else ""
    return f"`{option.switch}{value}{repeat_mark}`"
