"""Writes the generated pages of docs/reference/ from the tables that the programs use: `make reference`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

DOCS = Path(__file__).resolve().parent
sys.path.insert(0, str(DOCS.parent))

import click  # noqa: E402
import msgspec  # noqa: E402
from msgspec import inspect as types  # noqa: E402

from agent.core.settings.options import AGENT_OPTIONS, CLIENT_OPTIONS, SECTIONS, Option, default_text  # noqa: E402
from agent.spec import spec_file  # noqa: E402
from agent.spec.json_schema import field_descriptions  # noqa: E402
from agent.spec.parser import ADOPTED_KEYS, TABLES  # noqa: E402
from agent.views.registry import VIEWS  # noqa: E402
from docs.json_keys import ANSWERS  # noqa: E402
from tui import exit_codes  # noqa: E402
from tui.cli import program  # noqa: E402
from tui.console.keymap import GROUPS, Keymap, key_sign  # noqa: E402

COMMON = ("home", "via", "mesh", "operator_key", "json")
"""Options that nearly every command has, described once."""
ACTING = ("yes", "dry_run", "wait", "timeout")
"""Options of most commands that change something, described once."""
EXPLAINED = {"agent": "all options: see [Settings](#settings)"}
"""Commands whose options are explained elsewhere."""
KINDS = {
    "word": "text, matched from its start",
    "text": "text, matched anywhere",
    "share": "percent",
    "flag": "yes or no",
}


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Formats a Markdown table."""
    yield "| " + " | ".join(head) + " |"
    yield "|" + " --- |" * len(head)
    for row in rows:
        yield "| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in row) + " |"


def commands() -> Iterator[str]:
    """Describes every command with its arguments and its own options."""
    yield "`qd COMMAND --help` explains more, with an example. Nearly every command takes these options, after its name:"
    yield ""
    client = {option.name: option for option in CLIENT_OPTIONS}
    yield from table(
        ("option", "description"), ((written(client[name]), client[name].help) for name in COMMON)
    )
    yield ""
    yield "Most commands that change something also take these options, which the later tables list by name only:"
    yield ""
    yield from table(
        ("option", "description"), ((written(client[name]), with_default(client[name])) for name in ACTING)
    )
    for title, names in program.all_sections().items():
        yield ""
        yield f"### {title}"
        yield ""
        yield from table(
            ("command", "description", "options"), (row for name in names for row in rows_of(name))
        )


def rows_of(name: str) -> Iterator[tuple[str, str, str]]:
    """Returns the row of a command, and one for each subcommand."""
    context = click.Context(program.program, info_name="qd")
    command = program.program.get_command(context, name)
    assert command is not None
    found = {name: command}
    if isinstance(command, click.Group):
        found = {f"{name} {word}": inner for word, inner in command.commands.items()}
        if command.invoke_without_command:
            found = {name: command, **found}
    for words, one in found.items():
        arguments = [p.make_metavar(context) for p in one.params if isinstance(p, click.Argument)]
        options = [
            explained(p, context)
            for p in one.params
            if isinstance(p, click.Option) and not p.hidden and p.name not in (*COMMON, "help")
        ]
        if words in EXPLAINED:
            options = [EXPLAINED[words]]
        summary = (one.help or program.COMMANDS[name][1]).split("\n\n")[0]
        yield f"`{' '.join(['qd', words, *arguments])}`", " ".join(summary.split()), "<br>".join(options)


def explained(option: click.Option, context: click.Context) -> str:
    """Returns an option with its help, or alone if it means what it means for most commands."""
    shared = {each.name: each for each in CLIENT_OPTIONS if each.name in ACTING}
    name = f"`{option.opts[-1]}{'' if option.is_flag else ' ' + option.make_metavar(context)}`"
    text = option.help or ""
    if option.name in shared and text.startswith(shared[option.name].help):
        return name
    if option.show_default:
        text += f" Default: {option.default}."
    return f"{name} {text}"


def statuses() -> Iterator[str]:
    """Describes the exit statuses."""
    yield from table(("status", "meaning"), ((str(n), text) for n, text in exit_codes.MEANINGS.items()))
    yield ""
    yield "With several targets, `qd` prints every result and exits with the highest status."


def json_rules() -> Iterator[str]:
    """Says what all JSON answers have in common."""
    yield "- Every key is always present. It is null if it doesn't apply or isn't known."
    yield "- Keys that end in `_ms` are durations in milliseconds. `at_ms` is a Unix time in milliseconds."
    yield "- With `--watch` or `--follow`, a command prints one object per line."
    yield "- Ignore keys that you don't know: some objects have more, and later versions add some."


def answers() -> Iterator[str]:
    """Describes the keys of every JSON answer."""
    for number, answer in enumerate(ANSWERS.values()):
        if number:
            yield ""
        yield f"### {answer.commands}"
        yield ""
        also = f", with the keys of {ANSWERS[answer.like].commands.partition(':')[0]}" if answer.like else ""
        yield f"{answer.form[0].upper()}{answer.form[1:]}{also}{' and' if also else ''}:"
        yield ""
        yield from table(("key", "description"), ((f"`{key}`", about) for key, about in answer.keys.items()))


def settings() -> Iterator[str]:
    """Describes every setting: flag, variable, key."""
    yield "Options of `qd agent`. You can set each of them in three places. In order of precedence, they are the flag,"
    yield "the environment variable, and the key in `config.toml` in the configuration folder. The key is the flag's name,"
    yield "with `_` instead of `-`. In a variable, separate several values by spaces. Write durations as `250ms`, `30s`,"
    yield "`5m`, `2h` or `7d`; a number without a unit means seconds."
    yield ""
    yield from table(
        ("flag", "variable", "default", "description"),
        (
            (
                written(option),
                "" if option.command_line_only else f"`{option.variable}`",
                shown(option),
                option.help,
            )
            for option in AGENT_OPTIONS
            if not option.hidden
        ),
    )
    for name, options in SECTIONS.items():
        yield ""
        yield f"Under `[{name}]` in `config.toml`:"
        yield ""
        yield from table(
            ("key", "default", "description"), ((f"`{o.name}`", shown(o), o.help) for o in options)
        )


def written(option: Option) -> str:
    return f"`{option.switch}{'' if option.flag else ' ' + (option.metavar or 'TEXT')}`" + (
        " …" if option.many else ""
    )


def with_default(option: Option) -> str:
    return f"{option.help} Default: {default_text(option)}." if default_text(option) else option.help


def shown(option: Option) -> str:
    return f"`{default_text(option)}`" if default_text(option) else ""


class Key(NamedTuple):
    """A key of a spec file."""

    name: str
    takes: str
    default: str
    about: str


def spec() -> Iterator[str]:
    """Describes every key of a spec file, by its table."""
    yield "The file for `qd apply`. Keys without a default are optional, unless they are marked as required."
    for name, form in TABLES.items():
        yield ""
        yield f"### `[[{name}]]`"
        yield ""
        yield docstring_of(form)
        if name == "daemon":
            yield f"With `unit` or `container` only these keys are allowed: {listed(form, ADOPTED_KEYS)}."
            yield (
                "The daemon restarts when you change "
                f"{listed(form, spec_file.RESTARTING_KEYS, 'or')}; other changes apply while it runs."
            )
        yield ""
        yield from table(
            ("key", "type", "default", "description"),
            ((f"`{key.name}`", key.takes, key.default, key.about) for key in keys_of_table(form)),
        )


def keys_of_table(form: type[msgspec.Struct], above: str = "") -> Iterator[Key]:
    """Returns the keys of a table, each followed by those of its inner table, with a dot."""
    words = field_descriptions()[form.__name__]
    found = types.type_info(form)
    assert isinstance(found, types.StructType)
    for field in found.fields:
        name = f"{above}{field.encode_name}"
        kinds = kinds_of(field.type)
        inner = [kind.cls for kind in kinds if isinstance(kind, types.StructType)]
        default = "required" if field.required else "" if inner else value_of(field.default)
        yield Key(name, " or ".join(dict.fromkeys(map(taken, kinds))), default, words.get(field.name, ""))
        for each in inner:
            yield from keys_of_table(each, f"{name}.")


def listed(form: type[msgspec.Struct], keys: Collection[str], last: str = "and") -> str:
    """Returns these keys as a list in a sentence, in the table's order."""
    names = [f"`{key}`" for key in form.__struct_encode_fields__ if key in keys]
    return f"{', '.join(names[:-1])} {last} {names[-1]}"


def docstring_of(form: type[msgspec.Struct]) -> str:
    return " ".join((form.__doc__ or "").split())


def kinds_of(kind: types.Type) -> list[types.Type]:
    """Returns the types of a value without None, and int where a float may be whole."""
    every = kind.types if isinstance(kind, types.UnionType) else (kind,)
    idle = (
        (types.NoneType, types.IntType)
        if any(isinstance(k, types.FloatType) for k in every)
        else types.NoneType
    )
    return [each for each in every if not isinstance(each, idle)]


def taken(kind: types.Type) -> str:
    """Describes what to write for a value of that type."""
    match kind:
        case types.BoolType():
            return "`true`, `false`"
        case types.IntType() | types.FloatType():
            return ("whole number" if isinstance(kind, types.IntType) else "number") + bounds(
                kind.ge, kind.le
            )
        case types.StrType():
            return "text"
        case types.LiteralType():
            return ", ".join(f"`{value}`" for value in kind.values)
        case types.ListType() | types.VarTupleType():
            most = f", {kind.max_length} at most" if kind.max_length else ""
            return f"list of {taken(kind.item_type)}{most}"
        case types.DictType():
            return f"table of {taken(kind.value_type)}"
        case types.StructType():
            return "table"
        case types.UnionType():
            return " or ".join(map(taken, kind.types))
    raise TypeError(f"{kind}: say here what it takes")


def bounds(least: float | None, most: float | None) -> str:
    """Returns the range of a number, without limits that nobody reaches."""
    if least is None or most is None:
        return ""
    return f", from {least}" if most > 1 << 50 else f", {least} to {most}"


def value_of(default: Any) -> str:
    """Returns a default as a spec file has it."""
    if default in (msgspec.NODEFAULT, None, ""):
        return ""
    return f"`{msgspec.json.encode(default).decode()}`"


def filters() -> Iterator[str]:
    """Describes locators."""
    yield "A *locator* is a line that names a view, then filters and sorts its rows. You can write it after `:` in the"
    yield "console, after `qd view` and `qd console`, and in `when` of an alert:"
    yield ""
    yield "    fleet state:degraded cpu>80 sort:-cpu @beta"
    yield ""
    yield from table(
        ("filter", "selects"),
        (
            ("`web`, `/w.b/`", "rows that have this word, or match this regular expression"),
            ("`state:dead,degraded`", "rows where the column has one of these values"),
            ("`cpu>80`, `since<5m`", "rows where the column is larger or smaller: `>` `>=` `<` `<=` `=`"),
            ("`tag.zone=a,b`", "[hosts](selectors.md) with one of these tag values, and their rows"),
            ("`node=web-*`", "rows whose name matches; `*` stands for any text"),
            ("`!kind:console`", "rows that don't match the filter after `!`"),
            ("`sort:-cpu,name`", "sorted rows; `-` starts with the largest"),
            ("`@beta`", "only this mesh"),
        ),
    )
    yield ""
    yield "A row has to match all filters. In a shell, put the locator in quotes."


def columns() -> Iterator[str]:
    """Describes the columns of each view."""
    yield "You can use all of these in filters, and show them with the key `V`. The view `map` has the columns of `fleet`."
    for view in VIEWS.values():
        if view.name == "map":
            continue
        yield ""
        yield f"### {view.name}"
        yield ""
        yield f"{view.about[0].upper()}{view.about[1:]}."
        yield ""
        found = {column.key: column for column in (*view.columns, *view.hidden)}
        yield from table(
            ("column", "type", "description"),
            ((f"`{c.key}`", KINDS.get(c.kind, c.kind), c.about) for c in found.values()),
        )


def keys() -> Iterator[str]:
    """Describes the console's keys, by purpose."""
    yield 'To give an action another key, add it under `[console]` in `config.toml`, such as `keys.op_drain = "d"`.'
    keymap = Keymap([(view.key, view.name, view.title) for view in VIEWS.values()])
    for group in GROUPS:
        yield ""
        yield f"### {group}"
        yield ""
        yield from table(
            ("key", "action", "description", "views"),
            (
                (
                    " ".join(f"`{key_sign(key)}`" for key in action.keys),
                    f"`{action.id}`",
                    action.about,
                    ", ".join(sorted(action.views)) if action.views else "",
                )
                for action in keymap.actions
                if action.group == group
            ),
        )


class Page(NamedTuple):
    """One page: what it is for, and its parts by title."""

    title: str
    about: str
    parts: dict[str, Callable[[], Iterator[str]]]


PAGES = {
    "cli.md": Page(
        "Commands, settings and spec keys",
        "Every command, setting and key of the spec.",
        {"Commands": commands, "Exit statuses": statuses, "Settings": settings, "The spec": spec},
    ),
    "console-keys.md": Page(
        "Console filters, columns and keys",
        "Filters and columns of the console and of `qd view`, and the keys of the console.",
        {"Filters": filters, "Columns": columns, "Keys": keys},
    ),
    "json.md": Page(
        "JSON output",
        "What commands print with `--json`, for scripts.",
        {"Rules": json_rules, "Answers": answers},
    ),
}


def text_of(name: str) -> str:
    """Returns the text of a page."""
    page = PAGES[name]
    others = (f"[{other.title}]({file})" for file, other in PAGES.items() if file != name)
    lines = [
        f"# {page.title}",
        "",
        "<!-- Generated by `make reference`. Do not edit. -->",
        "",
        page.about,
        "",
    ]
    lines += [
        " · ".join([*(f"[{title}](#{title.lower().replace(' ', '-')})" for title in page.parts), *others])
    ]
    for title, part in page.parts.items():
        lines += ["", f"## {title}", "", *part()]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    for name in PAGES:
        (DOCS / "reference" / name).write_text(text_of(name), "utf-8")
