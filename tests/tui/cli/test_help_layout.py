"""Tests that `--help` lists the common options last."""

import re

import click
import pytest

from tui.cli.program import COMMANDS, program


def help_of(command: click.Command) -> str:
    return command.get_help(click.Context(command))


def named(name: str) -> click.Command:
    command = program.get_command(click.Context(program), name)
    assert command is not None
    return command


def flags_in(text: str) -> list[str]:
    """Returns the long name of each option.

    Click caches a command's help option on first use, so whether `-h` precedes `--help` depends on earlier tests.
    """
    return re.findall(r"^  (?:-\w, )?(--[\w-]+)", text, re.MULTILINE)


def test_every_command_that_takes_a_key_ends_its_help_with_the_common_options() -> None:
    for name in COMMANDS:
        top = named(name)
        for command in (top, *getattr(top, "commands", {}).values()):
            if any(param.name == "operator_key" for param in command.params):
                last_section = help_of(command).split("\n\n")[-1]
                assert last_section.startswith("Common options:"), (name, command.name)
                assert "--operator-key" in flags_in(last_section), (name, command.name)


def test_common_option_with_a_special_meaning_stays_with_the_commands_own() -> None:
    own, common = help_of(named("deploy")).split("Common options:")
    assert "--mesh" in flags_in(own)
    assert flags_in(common) == ["--home", "--operator-key", "--json", "--help"]


@pytest.mark.parametrize(("name", "section"), [("meshes", "Commands"), ("view", "Views")])
def test_command_without_options_of_its_own_has_no_empty_section(name: str, section: str) -> None:
    headings = re.findall(r"^(\w[\w ]*):$", help_of(named(name)), re.MULTILINE)
    assert headings == [section, "Common options"]
