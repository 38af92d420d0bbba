"""Generates the section of cli.md on the keys of the spec."""

from collections.abc import Collection, Iterator
from typing import NamedTuple

import msgspec
from msgspec import inspect as types

from agent.spec import spec_file
from agent.spec.json_schema import field_descriptions
from agent.spec.parser import ADOPTED_KEYS, TABLES
from docs.generators.markup import code_list, table, with_default

UNLIMITED = 1 << 50
"""An upper bound above this only prevents an overflow, and isn't documented."""


class Key(NamedTuple):
    """A key of a spec file."""

    name: str
    takes: str
    default: str
    about: str
    required: bool


def spec() -> Iterator[str]:
    yield (
        "These are the keys of the [spec](../guides/configuration.md). Keys are optional unless marked as required. "
        "The type `list(64)` is a list of at most 64 items. Items are strings unless another type is given. "
        'A `map` is a table of strings. A `duration` is a string such as `"30s"` or `"7d"`, or a number of seconds.'
    )
    for name, struct in TABLES.items():
        yield f"### `[[{name}]]`"
        yield " ".join((struct.__doc__ or "").split())
        keys = list(keys_of_table(struct))
        if name == "daemon":
            yield (
                f"An entry with `unit` or `container` allows only these keys: {_in_order(keys, ADOPTED_KEYS)}. "
                "A new spec restarts a daemon only if one of these keys changes: "
                f"{_in_order(keys, spec_file.RESTARTING_KEYS)}."
            )
        yield table(("key", "type", "description"), map(_row, keys))


def keys_of_table(struct: type[msgspec.Struct], prefix: str = "") -> Iterator[Key]:
    """Yields the keys of a table. The keys of a nested table follow their parent, as `parent.key`."""
    descriptions = field_descriptions()[struct.__name__]
    info = types.type_info(struct)
    assert isinstance(info, types.StructType)
    for field in info.fields:
        name = prefix + field.encode_name
        nested = [kind.cls for kind in _alternatives(field.type) if isinstance(kind, types.StructType)]
        has_default = not nested and field.default not in (msgspec.NODEFAULT, None, "", ())
        default = msgspec.json.encode(field.default).decode() if has_default else ""
        yield Key(name, _type_text(field.type), default, descriptions.get(field.name, ""), field.required)
        for inner in nested:
            yield from keys_of_table(inner, f"{name}.")


def _row(key: Key) -> tuple[str, str, str]:
    description = f"Required. {key.about}" if key.required else with_default(key.about, key.default)
    return f"`{key.name}`", key.takes, description


def _in_order(keys: list[Key], names: Collection[str]) -> str:
    return code_list(key.name for key in keys if key.name in names)


def _alternatives(kind: types.Type) -> list[types.Type]:
    members = kind.types if isinstance(kind, types.UnionType) else (kind,)
    # TOML has no null, and "number" includes the integers.
    has_float = any(isinstance(member, types.FloatType) for member in members)
    implied = (types.NoneType, types.IntType) if has_float else types.NoneType
    return [member for member in members if not isinstance(member, implied)]


def _type_text(kind: types.Type) -> str:
    match kind:
        case types.BoolType():
            return "boolean"
        case types.IntType():
            return "integer" + _range_text(kind.ge, kind.le)
        case types.FloatType():
            return "number" + _range_text(kind.ge, kind.le)
        case types.StrType():
            return "string"
        case types.LiteralType():
            return code_list(map(str, kind.values))
        case types.ListType() | types.VarTupleType():
            name = f"list({kind.max_length})" if kind.max_length else "list"
            item = _type_text(kind.item_type)
            return name if item == "string" else f"{name}; each item: {item}"
        case types.DictType(value_type=types.StrType()):
            return "map"
        case types.StructType():
            return "table"
        case types.UnionType():
            text = " or ".join(dict.fromkeys(map(_type_text, _alternatives(kind))))
            # Only durations accept both a string and a fraction.
            return "duration" if text == "string or number" else text
    raise TypeError(f"{kind}: add a name for this type")


def _range_text(minimum: float | None, maximum: float | None) -> str:
    if minimum is None or maximum is None:
        return ""
    return f" from {minimum}" if maximum > UNLIMITED else f" {minimum}–{maximum}"
