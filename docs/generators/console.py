"""Generates the sections of console-keys.md."""

from collections.abc import Iterator

from agent.protocol.lists import LISTS
from agent.views.registry import VIEWS, AnyView
from agent.views.tables.list_view import column_key
from docs.generators.markup import anchor, bullets, code_list, definitions, table
from docs.json_keys import ANSWERS, COMMON
from tui.console import keymap
from tui.console.keymap import ACTIONS, GROUPS, Action, key_sign

VIEW_GROUPS = {"tables": keymap.LISTS, "hosts": keymap.ROWS, "services": keymap.SERVICES}
"""Short names for the sets of views that many actions share, largest first."""
TYPE_NAMES = {"word": "keyword", "nested": "text", "share": "percent", "flag": "boolean"}
"""The reference's name for a kind of column, where it differs from the name in the code."""
CUSTOM_VIEWS = {
    "fleet": ("nodes", set()),
    "meshes": ("meshes", {"nodes"}),
    "events": ("events", set()),
    "audit": ("audit", {"result"}),
}
"""For views without a `ListSpec`: their JSON answer, and the columns that differ from the key of the same name."""
FILTERS = (
    ("`web`, `/w.b/`", "rows that contain this word, or match this regular expression"),
    ("`state:dead,degraded`", "rows where the column has one of these values"),
    ("`cpu>80`, `since<5m`", "rows where the comparison holds: `>` `>=` `<` `<=` `=`"),
    ("`tag.zone=a,b`", "rows of [hosts](../guides/selectors.md) with one of these tag values"),
    ("`node=web-*`", "rows whose node name matches; `*` stands for any text"),
    ("`!kind:console`", "rows that don't match the filter after `!`"),
    ("`sort:-cpu,name`", "the sort order; `-` means descending"),
    ("`@beta`", "only this mesh"),
)


def keys() -> Iterator[str]:
    yield (
        "To rebind an action, add a line under `[console]` in `~/.config/quarterdeck/config.toml`, such as"
        ' `keys.op_drain = "ctrl+d"`. Your binding replaces the default meaning of the key, except for the keys of'
        f" {code_list(keymap.ESSENTIAL)}: rebind these actions first. To run an action without a key, use the menu (`.`)"
        " or the palette (Ctrl+P), or type `:` and its name."
    )
    yield (
        "If no views are listed, the key works everywhere. The view `node` is a host's page, and `service` and `process`"
        " are that page with such a row selected. Three names stand for groups of views:"
    )
    yield bullets(
        (
            "*tables*: every view under [Columns](#columns)",
            f"*hosts*: {', '.join(sorted(VIEW_GROUPS['hosts']))}",
            f"*services*: {', '.join(sorted(VIEW_GROUPS['services']))}",
        )
    )
    switches = [action for action in ACTIONS if action.id.startswith("view_")]
    for group in GROUPS:
        yield f"### {group}"
        rows = [_key_row(action) for action in ACTIONS if action.group == group and action not in switches]
        yield table(("key", "action", "description", "views"), rows)

    yield "### Open a view"
    yield bullets(
        f"{_key_names(action)}: {action.label} (`{action.id}`)" for action in switches if action.keys
    )
    yield f"These actions have no key by default: {code_list(action.id for action in switches if not action.keys)}."


def filters() -> Iterator[str]:
    yield (
        "A *locator* names a view, then filters and sorts its rows. You can write one after `:` in the console, "
        "after `qd view` and `qd console`, and in an alert's `when`:"
    )
    yield "    fleet state:degraded cpu>80 sort:-cpu @beta"
    yield table(("filter", "selects"), FILTERS)
    yield "A row has to match all filters. In a shell, put the locator in quotes."


def columns() -> Iterator[str]:
    yield (
        "You can filter by any column, and show it with the key `V`. The filter `column:value` matches anywhere in a *text* "
        "column, but only at the start of a *keyword* column. A *boolean* is `yes` or `no`. "
        "The view `map` has the columns of `fleet`."
    )
    yield (
        "Most columns show the `--json` key of the same name. Column names omit the suffixes `_at`, `_ms` and `_bytes`. The"
        " column `time` shows `at_ms`. For rows without an id of their own, `id` is the node's id. The tables below"
        " describe the remaining columns."
    )
    for view in VIEWS.values():
        if view.name != "map":
            yield from _view_section(view)


def _key_names(action: Action) -> str:
    return " ".join(f"`{key_sign(key)}`" for key in action.keys)


def _key_row(action: Action) -> tuple[str, str, str, str]:
    views = set(action.views or ())
    groups = []
    for name, members in VIEW_GROUPS.items():
        if members <= views:
            groups.append(f"*{name}*")
            views -= members
    return _key_names(action), f"`{action.id}`", action.about, ", ".join([*groups, *sorted(views)])


def _view_section(view: AnyView) -> Iterator[str]:
    by_key = {column.key: column for column in (*view.columns, *view.hidden)}
    descriptions = {key: column.about for key, column in by_key.items()}
    answer, in_json = _columns_in_json(view.name, descriptions)
    yield f"### {view.name}"
    if answer:
        heading = ANSWERS[answer].commands
        yield f"See [{heading}](json.md{anchor(heading)})."
    else:
        yield f"{view.about[0].upper()}{view.about[1:]}."

    by_type: dict[str, list[str]] = {}
    for key, column in by_key.items():
        by_type.setdefault(TYPE_NAMES.get(column.kind, column.kind), []).append(key)
    yield bullets(f"{name}: {code_list(names)}" for name, names in by_type.items())
    remaining = {key: text for key, text in descriptions.items() if key not in in_json}
    if remaining:
        yield definitions("column", remaining)


def _columns_in_json(view: str, descriptions: dict[str, str]) -> tuple[str, set[str]]:
    """Returns the name of a view's JSON answer, and the columns that it describes. Both are empty without an answer."""
    if view in CUSTOM_VIEWS:
        answer, different = CUSTOM_VIEWS[view]
        names = {"time" if key == "at_ms" else key.removesuffix("_ms") for key in ANSWERS[answer].keys}
        return answer, names - different

    spec = LISTS.get(view)
    if spec is None or not spec.command_name:
        return "", set()
    described = {("id", COMMON["node_id"])}
    for field in spec.fields.values():
        name = column_key(field)
        # With both `answer` and `answer_ms`, readers would look up the wrong key.
        is_ambiguous = name != field.key and name in spec.fields
        if not is_ambiguous:
            described.add((name, field.describe()))
    return spec.command_name, {key for key, _ in described & descriptions.items()}
