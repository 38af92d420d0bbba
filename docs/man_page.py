"""Prints the man page qd(1), generated from the help texts of all commands: `make man`."""

import inspect
from collections.abc import Iterable, Iterator

import click

from agent.system.install.build_id import own_version
from tui.cli.common import COMMON_OPTIONS, OPTIONS
from tui.cli.help_layout import is_common
from tui.cli.program import all_sections, program
from tui.exit_codes import MEANINGS

ESCAPES = {"\\": r"\e", "-": r"\-", "'": r"\(aq", '"': r"\(dq", "`": r"\(ga", "~": r"\(ti", "^": r"\(ha"}
"""Characters that roff would interpret or replace by typographic ones, which breaks copied examples."""
VERBATIM = "\b\n"
"""Click's marker for a paragraph that must not be rewrapped."""
FILES = {
    "~/.config/quarterdeck": "Configuration and keys, including the key that signs your commands. Back it up.",
    "~/.local/state/quarterdeck": "State of local nodes, and packages cached by `qd deploy`.",
    "/opt/quarterdeck": "Code of an agent that runs as a system service.",
    "/var/lib/quarterdeck": "Configuration, keys and state of that agent.",
}


def escape(line: str) -> str:
    """Returns a line of text as ASCII roff input."""
    escaped = line.translate(str.maketrans(ESCAPES))
    escaped = "".join(char if char.isascii() else rf"\[u{ord(char):04X}]" for char in escaped)
    if escaped.startswith("."):  # would be read as a macro
        return rf"\&{escaped}"
    return escaped


def definitions(items: Iterable[tuple[object, str]]) -> Iterator[str]:
    for term, text in items:
        yield ".TP"
        yield rf"\fB{escape(str(term))}\fR"
        yield escape(text)


def description(command: click.Command) -> Iterator[str]:
    for number, paragraph in enumerate(inspect.cleandoc(command.help or "").split("\n\n")):
        if number > 0:
            yield ".PP"
        if paragraph.startswith(VERBATIM):
            yield ".nf"
            yield from map(escape, paragraph.removeprefix(VERBATIM).splitlines())
            yield ".fi"
        else:
            yield escape(" ".join(paragraph.split()))


def own_options(context: click.Context) -> Iterator[tuple[str, str]]:
    for param in context.command.params:
        if isinstance(param, click.Option) and not is_common(param):
            record = param.get_help_record(context)
            if record is not None:
                yield record


def common_options() -> Iterator[tuple[str, str]]:
    for name in COMMON_OPTIONS:
        option = OPTIONS[name]
        term = option.switch if option.flag else f"{option.switch} {option.metavar}"
        yield term, f"{option.help} Environment variable: {option.variable}."
    yield "-h, --help", "Show the help of a command, and exit."


def command_section(path: str, command: click.Command) -> Iterator[str]:
    """Describes a command, followed by its subcommands."""
    context = click.Context(command)
    usage = " ".join([path, *command.collect_usage_pieces(context)])
    yield f'.SS "{escape(usage)}"'
    yield from description(command)
    yield from definitions(own_options(context))
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from command_section(f"{path} {name}", subcommand)


def man_page() -> Iterator[str]:
    """Yields the lines of the page. The page has no date, so that builds are reproducible."""
    context = click.Context(program)
    yield f'.TH QD 1 "" "Quarterdeck {own_version()}" "Quarterdeck Manual"'
    yield ".nh"
    yield ".ad l"
    yield ".SH NAME"
    yield r"qd, quarterdeck \- monitor and control Linux hosts from a terminal"
    yield ".SH SYNOPSIS"
    yield ".B qd"
    yield escape(" ".join(program.collect_usage_pieces(context)))
    yield ".SH DESCRIPTION"
    yield from description(program)
    yield ".SH OPTIONS"
    yield from definitions(own_options(context))
    yield ".PP"
    yield "Most commands also accept these common options:"
    yield from definitions(common_options())
    for title, names in all_sections().items():
        yield f'.SH "COMMANDS: {title.upper()}"'
        for name in names:
            command = program.get_command(context, name)
            assert command is not None
            yield from command_section(f"qd {name}", command)
    yield '.SH "EXIT STATUS"'
    yield from definitions(MEANINGS.items())
    yield ".SH FILES"
    yield from definitions(FILES.items())
    yield '.SH "SEE ALSO"'
    yield "The full manual is in the docs folder of the source distribution."


if __name__ == "__main__":
    print("\n".join(man_page()))
