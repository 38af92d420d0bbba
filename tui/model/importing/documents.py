"""Parses the JSON or YAML of another tool within limits, and hands it to that tool's reader."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import ClassVar

import yaml

from discovery.errors import LocalError
from tui.model.importing import gatus, healthchecks, kuma
from tui.model.importing.monitor import Source

TAKES = (
    "`qd import` accepts Uptime Kuma's kuma.db or JSON backup, a Gatus configuration, or the response of Healthchecks' "
    "/api/v3/checks/"
)
JSON_MAX_BYTES = 16 << 20
YAML_MAX_CHARS = 1 << 20
DEPTH_MAX = 32
VALUES_MAX = 200_000
"""Values of a YAML file with all aliases written out. Their text has the limit of JSON."""


class _TextLoader(yaml.SafeLoader):  # type: ignore[misc]  # PyYAML has no types
    """Leaves values as text, as Gatus does for its strings. YAML 1.1 would read `23:00` and `010` as other numbers."""

    yaml_implicit_resolvers: ClassVar = {
        first: [(tag, form) for tag, form in resolvers if tag.endswith((":merge", ":null"))]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


def read_document(text: str, environment: Mapping[str, str] | None = None) -> Source:
    """Raises LocalError(`why; what to do`), which quotes nothing of the text: a wrong line may hold a password."""
    try:
        match _json(text) if text.lstrip().startswith(("{", "[")) else _yaml(text):
            case {"monitorList": list(monitors)}:
                return kuma.read_backup(monitors)
            case {"checks": list(checks)}:
                return healthchecks.read_checks(checks)
            case dict(document) if any(key in document for key in gatus.LISTS):
                return gatus.read_config(document, environment or {})
            case {"error": str()}:
                raise LocalError("the file is an API error response; check the API key, and fetch it again")
            case {"kind": "ConfigMap"}:
                raise LocalError("the file is a ConfigMap; save the configuration under its `data` as a file")
    except RecursionError as error:
        raise LocalError(f"the file is nested too deeply; {TAKES}") from error
    except ValueError as error:
        raise LocalError(f"{error}; {TAKES}") from error
    raise LocalError(f"the file has no monitors; {TAKES}")


def _json(text: str) -> object:
    try:
        return json.loads(text)
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno} is not valid JSON") from error


def _yaml(text: str) -> object:
    if len(text) > YAML_MAX_CHARS:
        raise ValueError("the file is not JSON, and YAML is limited to 1 MiB")
    try:
        loader = _TextLoader(text)
        if (root := loader.get_single_node()) is None:
            return None
        _check_nodes(root)
        return loader.construct_document(root)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        raise ValueError(f"{f'line {mark.line + 1}' if mark else 'it'} is not valid YAML") from error


def _check_nodes(root: yaml.Node) -> None:
    """Raises ValueError past a limit, for a key that would replace an earlier one, and for a tag."""
    waiting, values, chars = [(root, 1)], 0, 0
    while waiting:
        node, depth = waiting.pop()
        line = f"line {node.start_mark.line + 1}"
        if not node.tag.endswith((":str", ":seq", ":map", ":merge", ":null")):
            raise ValueError(f"{line} has a YAML tag")
        if isinstance(node, yaml.ScalarNode):
            chars += len(node.value)
            children = []
        elif isinstance(node, yaml.MappingNode):
            children = [child for pair in node.value for child in pair]
            keys = [key.value for key, _ in node.value if isinstance(key.value, str) and key.value != "<<"]
            if len(set(keys)) < len(keys):
                raise ValueError(f"the mapping that starts at {line} has a duplicate key")
        else:
            children = node.value
        values += len(children)
        if depth > DEPTH_MAX:
            raise ValueError("the file is nested too deeply")
        if values > VALUES_MAX or chars > JSON_MAX_BYTES:
            raise ValueError("the file is too large once its aliases are expanded")
        waiting += [(child, depth + 1) for child in children]
