"""Parses another tool's JSON or YAML file, with limits on size and depth, and passes it to that tool's reader."""

import json
from collections.abc import Mapping
from typing import ClassVar

import yaml

from discovery.errors import LocalError
from tui.model.importing import gatus, healthchecks, kuma
from tui.model.importing.monitor import Source

ACCEPTED_FORMATS = (
    "`qd import` accepts Uptime Kuma's kuma.db or JSON backup, a Gatus configuration, or the response of Healthchecks' "
    "/api/v3/checks/"
)
JSON_MAX_BYTES = 16 << 20
YAML_MAX_CHARS = 1 << 20
DEPTH_MAX = 32
VALUES_MAX = 200_000
"""Maximum number of values in a YAML file after its aliases are expanded."""


class _TextLoader(yaml.SafeLoader):  # type: ignore[misc]  # PyYAML has no types
    """A YAML loader that leaves scalars as strings, as Gatus does for its string fields.

    The default loader follows YAML 1.1, and would read `23:00` as 1380 and `010` as 8.
    """

    yaml_implicit_resolvers: ClassVar = {
        first: [(tag, form) for tag, form in resolvers if tag.endswith((":merge", ":null"))]
        for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }


def read_document(text: str, environment: Mapping[str, str] | None = None) -> Source:
    """Detects the tool that a file belongs to, and returns its monitors.

    Raises LocalError if the file is invalid. The message never quotes the file, because a line may contain a password.
    """
    try:
        match _parse_json(text) if text.lstrip().startswith(("{", "[")) else _parse_yaml(text):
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
        raise LocalError(f"the file is nested too deeply; {ACCEPTED_FORMATS}") from error
    except ValueError as error:
        raise LocalError(f"{error}; {ACCEPTED_FORMATS}") from error
    raise LocalError(f"the file has no monitors; {ACCEPTED_FORMATS}")


def _parse_json(text: str) -> object:
    try:
        return json.loads(text)
    except json.JSONDecodeError as error:
        raise ValueError(f"line {error.lineno} is not valid JSON") from error


def _parse_yaml(text: str) -> object:
    if len(text) > YAML_MAX_CHARS:
        raise ValueError("the file is not JSON, and YAML is limited to 1 MiB")
    try:
        loader = _TextLoader(text)
        root = loader.get_single_node()
        if root is None:
            return None
        _check_nodes(root)
        return loader.construct_document(root)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        location = f"line {mark.line + 1}" if mark else "it"
        raise ValueError(f"{location} is not valid YAML") from error


def _check_nodes(root: yaml.Node) -> None:
    """Raises ValueError if a YAML document is too large or too deep, or has a duplicate key or a tag."""
    stack = [(root, 1)]
    value_count = 0
    char_count = 0
    while stack:
        node, depth = stack.pop()
        line = f"line {node.start_mark.line + 1}"
        if not node.tag.endswith((":str", ":seq", ":map", ":merge", ":null")):
            raise ValueError(f"{line} has a YAML tag")
        if isinstance(node, yaml.ScalarNode):
            char_count += len(node.value)
            children = []
        elif isinstance(node, yaml.MappingNode):
            children = [child for pair in node.value for child in pair]
            if _has_duplicate_key(node):
                raise ValueError(f"the mapping that starts at {line} has a duplicate key")
        else:
            children = node.value
        value_count += len(children)
        if depth > DEPTH_MAX:
            raise ValueError("the file is nested too deeply")
        if value_count > VALUES_MAX or char_count > JSON_MAX_BYTES:
            raise ValueError("the file is too large once its aliases are expanded")
        stack += [(child, depth + 1) for child in children]


def _has_duplicate_key(mapping: yaml.MappingNode) -> bool:
    keys = [key.value for key, _ in mapping.value if isinstance(key.value, str) and key.value != "<<"]
    return len(set(keys)) < len(keys)
