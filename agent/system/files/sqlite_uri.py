"""Builds the URI with which SQLite opens a database for reading."""

from pathlib import Path
from urllib.parse import quote


def reader_uri(path: Path) -> str:
    # `Path.as_uri` would load urllib.request and its dependencies, which take about 1 MiB.
    return f"file://{quote(bytes(path.absolute()))}?mode=ro"
