"""Finds data that a container has written outside its volumes, and that recreating the container would delete."""

import asyncio
import io
import re
import tarfile
from pathlib import PurePosixPath

from agent.host.services.containers.container_inspection import Container, inspect_container
from agent.host.services.containers.container_state import mapping
from agent.images.update.engines import QUERY_TIMEOUT_S, items
from agent.images.update.plan import UpdateError
from discovery.errors import Refused, Unreachable
from discovery.text import clean, error_text

DATA_MAX_BYTES = 10_000_000
DISPOSABLE_FOLDERS = ("/tmp", "/run", "/var/tmp", "/var/cache", "/var/log")
SAMPLED_FILES = 200
"""Number of files that are opened in a small layer, to find databases with unusual names. Each costs a request."""
_DELETED = 2
_DATABASE_NAME = re.compile(
    r".*\.(db3?|sqlite3?|s3db|duckdb|rdb|aof|mdb|ldb|sst|ibd|myd|fdb|mdf|wt|bolt|boltdb|kdbx)|pg_version|ibdata1",
    re.IGNORECASE,
)
_SQLITE_HEADER = b"SQLite format 3\0"
_TAR_START_BYTES = 8192


def require_no_data(container: Container) -> None:
    """Raises UpdateError if a container has a database or too much data outside its volumes, or can't be read."""
    if container.state.get("Status") in ("created", "removing", "dead"):
        return  # it has never run, or an interrupted removal has already deleted its layer
    try:
        data = asyncio.run(_find_data(container))
    except (Refused, Unreachable, TimeoutError, tarfile.TarError) as error:
        if (
            isinstance(error, Refused)
            and asyncio.run(inspect_container(container.engine, container.id)) is None
        ):
            return  # a Quadlet's container is removed at each crash
        cause = error_text(error) or "no response"
        raise UpdateError(f"the files of {container.name} can't be checked for data: {cause}") from None
    if data:
        raise UpdateError(
            f"recreating {container.name} would delete {clean(data)}; move that data to a volume, or delete it"
        )


async def _find_data(container: Container) -> str | None:
    engine = container.engine
    async with asyncio.timeout(QUERY_TIMEOUT_S):
        paths = _written_paths(container, await engine.send("GET", f"/containers/{container.id}/changes"))
        if not paths:
            return None
        details = mapping(await engine.send("GET", f"/containers/{container.id}/json", {"size": "true"}))
    paths.sort(key=lambda path: (not _DATABASE_NAME.fullmatch(path.name), bool(path.suffix), path))
    layer_bytes = details.get("SizeRw")
    if isinstance(layer_bytes, int) and layer_bytes <= DATA_MAX_BYTES:
        paths = paths[:SAMPLED_FILES]

    sizes: dict[PurePosixPath, int] = {}
    total = 0
    for path in paths:
        file = await _read_file(container, path)
        if file is None:
            continue
        sizes[path], start = file
        if _DATABASE_NAME.fullmatch(path.name) or start == _SQLITE_HEADER:
            return f"the database file {path}"
        total += sizes[path]
        if total > DATA_MAX_BYTES:
            return f"over 10 MB of files, such as {max(sizes, key=sizes.__getitem__)}"
    return None


def _written_paths(container: Container, changes: object) -> list[PurePosixPath]:
    """Returns the added and changed paths, without their parents, mount points and disposable folders."""
    entries = [mapping(change) for change in items(changes)]
    paths = {PurePosixPath(str(entry.get("Path"))): entry.get("Kind") for entry in entries}
    parents = {path.parent for path in paths}
    mounts = (str(mapping(mount).get("Destination")) for mount in items(container.details.get("Mounts")))
    exempt = set(map(PurePosixPath, (*DISPOSABLE_FOLDERS, *mounts)))
    return [
        path
        for path, kind in paths.items()
        if kind != _DELETED and path not in parents and exempt.isdisjoint((path, *path.parents))
    ]


async def _read_file(container: Container, path: PurePosixPath) -> tuple[int, bytes] | None:
    """Returns the size and the first bytes of a file; None if the path is gone, or is no regular file."""
    try:
        async with asyncio.timeout(QUERY_TIMEOUT_S):
            start = await container.engine.read_start(
                f"/containers/{container.id}/archive", _TAR_START_BYTES, path=str(path)
            )
    except Refused as error:
        if error.code == "unknown":
            return None
        raise
    if not start.strip(b"\0"):  # an archive omits sockets
        return None
    with tarfile.open(fileobj=io.BytesIO(start), mode="r:") as archive:
        entry = archive.next()
    if entry is None or not entry.isfile():
        return None
    return entry.size, start[entry.offset_data :][: len(_SQLITE_HEADER)]
