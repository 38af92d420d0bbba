"""Command classes that list the common options in a separate section at the end of `--help`."""

import click

from tui.cli.common import COMMON_OPTIONS, OPTIONS


def is_common(option: click.Option) -> bool:
    """Returns True for an option that most commands share.

    An option with a help text of its own, such as --mesh of `qd deploy`, is specific to its command.
    """
    if "--help" in option.opts:
        return True
    name = option.name or ""
    return name in COMMON_OPTIONS and option.help == OPTIONS[name].help


class QdCommand(click.Command):
    """A command whose help lists its own options, its subcommands, and then the common options."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        options = [param for param in self.get_params(ctx) if isinstance(param, click.Option)]
        _write_section(ctx, formatter, "Options", [option for option in options if not is_common(option)])
        self.format_choices(ctx, formatter)
        _write_section(ctx, formatter, "Common options", [option for option in options if is_common(option)])

    def format_choices(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Hook for subclasses to list in `--help` the words that can follow the command, such as subcommands."""


class QdGroup(QdCommand, click.Group):
    """A group that uses the layout of `QdCommand` for itself and its subcommands."""

    command_class = QdCommand

    def format_choices(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        self.format_commands(ctx, formatter)


def _write_section(
    ctx: click.Context, formatter: click.HelpFormatter, title: str, options: list[click.Option]
) -> None:
    records = [option.get_help_record(ctx) for option in options]
    visible = [record for record in records if record is not None]
    if visible:
        with formatter.section(title):
            formatter.write_dl(visible)
