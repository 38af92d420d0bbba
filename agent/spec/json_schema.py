"""Generates the JSON Schema of a spec file from the structs in `spec_file`, for completion and validation in editors."""

import ast
import functools
import inspect
from itertools import pairwise
from typing import Any

import msgspec

from agent.spec import spec_file
from agent.spec.parser import ENTRIES_MAX, LOWER_ENTRY_LIMITS

SHORT_FORMS = {("HealthCheck", "tcp"): "integer", ("Resources", "memory"): "string"}
"""Further types that the parser accepts and converts: `tcp = 5432` and `memory = "512M"`."""


def spec_schema() -> dict[str, Any]:
    """Returns the schema in draft 7, which TOML editors support best."""
    _, generated = msgspec.json.schema_components([spec_file.FleetSpec], ref_template="#/definitions/{name}")
    definitions = _for_toml(generated)
    for (struct, key), other_type in SHORT_FORMS.items():
        properties = definitions[struct]["properties"]
        properties[key] = {"anyOf": [properties[key], {"type": other_type}]}
    for struct, definition in definitions.items():
        for field, description in field_descriptions()[struct].items():
            definition["properties"][field.removesuffix("_")]["description"] = description
    root = definitions.pop("FleetSpec")
    for table, schema in root["properties"].items():
        schema["maxItems"] = LOWER_ENTRY_LIMITS.get(table, ENTRIES_MAX)
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        **root,
        "title": "Quarterdeck spec",
        "definitions": definitions,
    }


def _for_toml(schema: Any) -> Any:
    """Returns a schema without null, which TOML lacks, and with regular expressions in JavaScript's syntax."""
    if isinstance(schema, list):
        return [_for_toml(item) for item in schema if item != {"type": "null"}]
    if not isinstance(schema, dict):
        return schema
    converted = {key: _for_toml(value) for key, value in schema.items() if value is not None}
    if "pattern" in converted:
        converted["pattern"] = converted["pattern"].replace(r"\Z", "$")
    if len(converted.get("anyOf", ())) == 1:
        converted.update(converted.pop("anyOf")[0])
    return converted


@functools.cache
def field_descriptions() -> dict[str, dict[str, str]]:
    """Returns the docstring below each field, by struct and field. Python drops these, so the source is parsed."""
    module = ast.parse(inspect.getsource(spec_file))
    return {node.name: _field_docstrings(node) for node in module.body if isinstance(node, ast.ClassDef)}


def _field_docstrings(struct: ast.ClassDef) -> dict[str, str]:
    docstrings = {}
    for statements in pairwise(struct.body):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=field)), ast.Expr(value=ast.Constant(value=str(text))):
                docstrings[field] = " ".join(text.split())
    return docstrings
