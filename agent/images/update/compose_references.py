"""Finds the files that a Compose file names with `include`, `extends`, `env_file` and `label_file`.

`compose config` merges these files into its output without naming them.
"""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import yaml

from agent.host.services.containers.container_state import mapping
from agent.images.update.plan import UpdateError


class Reference(NamedTuple):
    """A file that a Compose project refers to, and that Compose reads if it exists."""

    path: Path
    base: Path | None = None
    """For a Compose file, the folder from which its relative paths start. None for a file of variables or labels."""


def read_references(path: Path, base: Path) -> Iterator[Reference]:
    """Yields the files that a Compose file refers to. Raises UpdateError if an included Compose file can't be located."""
    for document in _read_documents(path):
        for entry in _as_list(document.get("include")):
            yield from _included_files(mapping(entry) or {"path": entry}, base)
        for service in map(mapping, mapping(document.get("services")).values()):
            extended_name = mapping(service.get("extends")).get("file")
            if extended_name:
                extended = _require_plain_path(extended_name, base)
                yield Reference(extended, extended.parent)
            for entry in (*_as_list(service.get("env_file")), *_as_list(service.get("label_file"))):
                name = str(mapping(entry).get("path", entry))
                # Other paths are tolerated, because the variables and labels are also compared with the container.
                if _is_plain_path(name):
                    yield Reference(_require_plain_path(name, base))


def _included_files(entry: Mapping[str, object], base: Path) -> Iterator[Reference]:
    paths = [_require_plain_path(name, base) for name in _as_list(entry.get("path"))]
    if not paths:
        return
    folder = paths[0].parent
    if entry.get("project_directory"):
        folder = _require_plain_path(entry["project_directory"], base)
    env_files = [_require_plain_path(name, base) for name in _as_list(entry.get("env_file"))]
    yield from (Reference(path, folder) for path in paths)
    yield from map(Reference, env_files or [folder / ".env"])


def _is_plain_path(name: str) -> bool:
    """Returns False for a URL, and for a path that Compose expands."""
    return not (name.startswith("~") or "$" in name or ":" in name)


def _require_plain_path(name: object, base: Path) -> Path:
    if not _is_plain_path(str(name)):
        # The name isn't quoted, because a URL can contain a password.
        raise UpdateError("the owner of a file in `include` or `extends` can't be checked; use a plain path")
    return Path(os.path.normpath(base / str(name)))  # Compose also removes `..` before it follows links


def _as_list(value: object) -> list[object]:
    if isinstance(value, list):
        return value
    return [value] if value else []


class _TextLoader(yaml.SafeLoader):  # type: ignore[misc]  # PyYAML has no types
    """YAML loader that reads all scalars as strings, and ignores tags such as Compose's `!override`."""

    def construct_object(self, node: yaml.Node, deep: bool = False) -> object:
        if isinstance(node, yaml.MappingNode):
            return self.construct_mapping(node)
        if isinstance(node, yaml.SequenceNode):
            return self.construct_sequence(node)
        return node.value


def _read_documents(path: Path) -> list[Mapping[str, object]]:
    try:
        # Unlike Compose, PyYAML rejects a tab between tokens.
        text = path.read_bytes().replace(b"\t", b" ")
        return [mapping(document) for document in yaml.load_all(text, _TextLoader)]
    except OSError as error:
        raise UpdateError(f"its file {path} can't be read: {error.strerror}") from None
    except yaml.YAMLError, RecursionError:
        # The parser's message quotes the file, which can contain secrets.
        raise UpdateError(f"its file {path} is not valid YAML") from None
