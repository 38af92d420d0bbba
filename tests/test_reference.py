"""Tests that the generated reference is current, and that readers can find every name of the product in it."""

import re
from collections.abc import Iterator

import click

from agent.protocol.settings.options import AGENT_OPTIONS, SECTIONS
from agent.spec.parser import TABLES
from agent.views.registry import VIEWS
from docs.generators.spec_keys import keys_of_table
from docs.json_keys import ANSWERS, keys_of
from docs.reference import PAGES, text_of
from tests.manual import DOCS, TEXTS
from tui.cli.program import program
from tui.console.keymap import Keymap, key_sign

WRITTEN = {name: TEXTS[DOCS / "reference" / name] for name in PAGES}


def section(page: str, heading: str) -> str:
    """Returns the text between a heading and the next one."""
    _, text = WRITTEN[page].split(f"# {heading}\n")
    return text.partition("\n#")[0]


def names_in(text: str, line_pattern: str) -> set[str]:
    """Returns the code spans in all matches of the pattern."""
    matches = re.findall(line_pattern, text, re.MULTILINE)
    return set(re.findall(r"`([^`]+)`", " ".join(matches)))


def names_with_a_row(text: str) -> set[str]:
    return names_in(text, r"^\| (.+?) \| [^ |]")


def described_flags(text: str) -> set[str]:
    return {flag for usage in names_in(text, r"^- (`.+?`): \S") for flag in usage.split()[0].split("/")}


def described_json_keys(heading: str) -> set[str]:
    """Returns the keys whose description a reader finds from a section of json.md."""
    text = section("json.md", heading)
    common = names_in(text, r"Common keys: .*") & names_with_a_row(section("json.md", "Common keys"))
    keys = names_with_a_row(text) | common
    for linked in re.findall(r"Includes the keys of \[(.+?)\]", text):
        keys |= described_json_keys(linked)
    return keys


def commands_of(group: click.Group, path: str) -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        yield f"{path} {name}", command
        if isinstance(command, click.Group):
            yield from commands_of(command, f"{path} {name}")


def test_reference_is_what_the_tables_say_today() -> None:
    assert {name: text_of(name) for name in PAGES} == WRITTEN, "run `make reference`"


def test_index_links_to_every_command() -> None:
    linked = re.findall(r"\(#qd-(.+?)\)", section("cli.md", "Index"))
    assert sorted(linked) == sorted(program.list_commands(click.Context(program)))


def test_every_command_has_a_heading_that_leads_to_all_its_flags() -> None:
    common, shared = map(described_flags, section("cli.md", "Options").split('"Shared"'))
    for path, command in commands_of(program, "qd"):
        text = section("cli.md", path)
        if "(#settings)" in text:
            text = section("cli.md", "Settings")
        described = common | described_flags(text)
        listed_as_shared = names_in(text, r"^- \[Shared\].*")
        for option in command.params:
            if isinstance(option, click.Option) and not option.hidden:
                flags = {*option.opts, *option.secondary_opts}
                assert flags <= (shared if flags & listed_as_shared else described), path


def test_every_variable_and_console_setting_is_listed() -> None:
    text = section("cli.md", "Settings")
    variables = {
        option.variable for option in AGENT_OPTIONS if not option.hidden and not option.command_line_only
    }
    assert variables <= described_flags(text)
    assert {option.name for options in SECTIONS.values() for option in options} == names_with_a_row(text)


def test_every_key_of_a_spec_has_a_description() -> None:
    for name, struct in TABLES.items():
        described = {key.name for key in keys_of_table(struct) if key.about}
        assert described >= set(struct.__struct_encode_fields__), "describe it in agent/spec/spec_file.py"
        assert described == names_with_a_row(section("cli.md", f"`[[{name}]]`"))


def test_spec_table_has_nested_keys_ranges_and_defaults() -> None:
    row = "| `health.interval_s` | number 0.1–3600 | Time between checks. Default: `10.0`. |"
    assert row in section("cli.md", "`[[daemon]]`")


def test_every_json_key_is_described_for_its_command() -> None:
    for name, answer in ANSWERS.items():
        assert described_json_keys(answer.commands) == keys_of(name).keys(), name


def test_every_column_has_a_type_and_a_description() -> None:
    for view in VIEWS.values():
        text = section("console-keys.md", "fleet" if view.name == "map" else view.name)
        described = names_with_a_row(text)
        for heading in re.findall(r"\[(.+?)\]\(json\.md", text):
            for key in described_json_keys(heading):
                without_suffix = re.sub(r"(_at)?(_ms|_bytes)?$", "", key)
                described.add({"at_ms": "time", "node_id": "id"}.get(key, without_suffix))
        assert view.schema.keys() == names_in(text, r"^- \w+: .*"), view.name
        assert view.schema.keys() <= described, view.name


def test_console_page_starts_with_every_action_and_its_keys() -> None:
    first_section = WRITTEN["console-keys.md"].split("\n## ")[1]
    for action in Keymap().actions:
        keys = " ".join(f"`{key_sign(key)}`" for key in action.keys)
        assert re.search(f"{re.escape(keys)}.*`{action.id}`", first_section), action.id
