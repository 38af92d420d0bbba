"""`qd put`, `qd get`: store files in the mesh and fetch them."""

import asyncio
import re
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import TypedDict

import click

from agent.text.formatting import size
from discovery.errors import QuarterdeckError, Refused, RemoteError
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh
from tui.cli.mesh_client import attach_in_mesh, attach_to_storage_host
from tui.client.dial.reconnect import retry_during_node_update
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.api.artifacts import FETCH_METHODS
lazy from agent.protocol.ops.message import NAMESPACE
lazy from agent.storage.blob_fetch import LinkSource, WantedBlob, fetch
lazy from agent.storage.partial_file import PartialFile
lazy from agent.storage.put_op import decode_put
lazy from agent.storage.upload import UploadSource
lazy from agent.system.files.file_access import move_into_place, resolve_guarded
lazy from discovery import sshsig
lazy from discovery.links import Link
lazy from tui.keys.signers import choose_signer
lazy from tui.ops.put_artifact import put_artifact

NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
DEFAULT_REPLICAS = 3
REPLICAS_MAX = 64
REDRAW_EVERY_S = 0.1
STDIO_PATH = Path("-")
"""The file argument that means standard input or standard output."""


class Download(TypedDict):
    """The result of `qd get`, as `--json` prints it."""

    result: str
    name: str
    file: str
    hash: str
    size: int
    put_by: str
    holders: list[str] | None
    node: str
    took_ms: float


@click.command(cls=QdCommand)
@click.argument("file", type=click.Path(path_type=Path), metavar="FILE")
@click.option(
    "--replicas",
    type=click.IntRange(0, REPLICAS_MAX),
    default=DEFAULT_REPLICAS,
    show_default=True,
    metavar="N",
    help="Number of copies. With 0, the file stays on the node you upload it to. An [[artifact]] in the spec "
    "overrides this option.",
)
@click.option(
    "--name",
    metavar="NAME",
    help="Name of the file in the mesh. Default: the name of FILE.",
)
@scoped()
def put(scope: Scope, file: Path, replicas: int, name: str | None) -> None:
    """Store FILE in the mesh, with copies on several nodes.

    FILE: - reads standard input, and needs --name. After an interruption the same command continues where it
    stopped.

    \b
    Example:
      qd put app.tar.gz
    """
    scope = choose_mesh(scope)
    if file != STDIO_PATH:
        run_async(_put(scope, file, replicas, name))
        return
    if name is None:
        raise Fail(USAGE, "put -: standard input has no name; add --name NAME")
    with tempfile.TemporaryDirectory(prefix="qd-put-") as folder:
        spool_path = Path(folder, "stdin")
        with spool_path.open("wb") as spool:
            shutil.copyfileobj(sys.stdin.buffer, spool)
        run_async(_put(scope, spool_path, replicas, name))


async def _put(scope: Scope, file: Path, replicas: int, name: str | None) -> None:
    if name is None:
        name = file.name.lower()
        _check_name(name, derived_from=file)
    else:
        _check_name(name)

    upload = UploadSource(file)
    try:
        with Progress(f"reading {name}", upload.size) as bar:
            await asyncio.to_thread(upload.compute_hash, bar.update)
        started_s = time.monotonic()
        async with await attach_to_storage_host(scope) as client:
            signer = await choose_signer(await scope.signer(), client, client.id, "put")
            with Progress(f"uploading {name}", upload.size) as bar:
                result = await put_artifact(client, signer, upload, name, replicas, bar.update)
    finally:
        upload.close()
    if scope.json:
        print_json({**result, "took_ms": round((time.monotonic() - started_s) * 1000, 1)})
    else:
        copies = "no further copies" if not replicas else f"{replicas} copies requested"
        print_text(
            f"{name}: {size(upload.size)} stored on {result['node']}, {copies}; "
            f"sha256 {upload.hash}; see `qd chains`"
        )


@click.command(cls=QdCommand)
@click.argument("name", metavar="NAME")
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Where to write the file; - writes it to standard output. Default: ./NAME.",
)
@scoped()
def get(scope: Scope, name: str, output: Path | None) -> None:
    """Download the stored file NAME from the mesh.

    An existing file of that name is replaced, and keeps its mode and owner. After an interruption the same command
    continues where it stopped.

    \b
    Example:
      qd get app.tar.gz --output /tmp/app.tar.gz
    """
    if output != STDIO_PATH:
        result = run_async(_get(scope, name, output))
        if scope.json:
            print_json(result)
        else:
            print_text(f"{result['file']}: {_download_summary(result)}")
        return
    if scope.json:
        raise Fail(USAGE, "get: --json and --output - both write to standard output; use one of them")
    with tempfile.TemporaryDirectory(prefix="qd-get-") as folder:
        path = Path(folder, "file")
        result = run_async(_get(scope, name, path))
        print_notice(f"{name}: {_download_summary(result)}")
        with path.open("rb") as downloaded:
            shutil.copyfileobj(downloaded, sys.stdout.buffer)
        sys.stdout.buffer.flush()


def _download_summary(result: Download) -> str:
    return f"{size(result['size'])}, verified; stored by {result['put_by']}"


async def _get(scope: Scope, name: str, output: Path | None) -> Download:
    _check_name(name)
    target = Path(name) if output is None else output
    if target.is_dir():
        target = target / name
    if not target.parent.is_dir():
        raise Fail(USAGE, f"{target.parent}: no such directory; specify a writable directory")
    target, _ = resolve_guarded(target)

    started_s = time.monotonic()
    async with await attach_in_mesh(scope) as client:
        artifact = await retry_during_node_update(client, lambda: client.artifact(name))
        message = artifact.get("message")
        signature = artifact.get("signature")
        if not isinstance(message, bytes) or not isinstance(signature, str):
            raise RemoteError(
                f"get {name}: {client.name} sent no valid signature; is it running a different version?"
            )
        signer = sshsig.verify(message, signature, NAMESPACE)
        put = decode_put(message).args
        if put.name != name:
            raise RemoteError(f"get {name}: {client.name} returned a different file, {put.name}")

        async def link() -> Link:
            return client.link

        path = target.with_name(f".{target.name}.{put.hash[:12]}.part")
        source = LinkSource(client.name, link, FETCH_METHODS)
        blob = WantedBlob(put.hash, put.size, put.list)
        try:
            with Progress(f"downloading {name}", put.size) as bar:
                partial_file = await fetch(
                    blob,
                    [source],
                    lambda hashes: PartialFile(path, put.hash, put.size, hashes),
                    progress=bar.update,
                )
                await asyncio.to_thread(partial_file.finish)
        except Refused as error:
            raise Refused(error.code, f"get {name}: {error.sentence}") from error
        except QuarterdeckError as error:
            raise type(error)(f"get {name}: {error}; run the same command again to continue") from error
        move_into_place(path, target)
        return {
            "result": "done",
            "name": name,
            "file": str(target),
            "hash": put.hash,
            "size": put.size,
            "put_by": signer.fingerprint,
            "holders": artifact.get("holders"),
            "node": client.name,
            "took_ms": round((time.monotonic() - started_s) * 1000, 1),
        }


class Progress:
    """Shows the progress of a transfer on one line of a terminal, and clears that line after the `with` block."""

    def __init__(self, label: str, total: int) -> None:
        self._label = label
        self._total = total
        self._drawn_at_s = 0.0
        self._is_terminal = is_terminal(sys.stderr)
        self._is_shown = False

    def update(self, done: int) -> None:
        """Redraws the line for `done` transferred bytes. Limits the redraw rate, but always draws the final update."""
        now = time.monotonic()
        if not self._is_terminal or (now - self._drawn_at_s < REDRAW_EVERY_S and done != self._total):
            return
        self._drawn_at_s = now
        self._is_shown = True
        percent = f"{100 * done // self._total} %" if self._total > 0 else "–"
        line = f"{self._label}: {percent} of {size(self._total)}"
        click.echo(f"\r{line}\x1b[K", err=True, nl=False)

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        if self._is_shown:
            click.echo("\r\x1b[K", err=True, nl=False)


def _check_name(name: str, derived_from: Path | None = None) -> None:
    """Raises a usage error for an invalid artifact name. `derived_from` is the file that provided a default name."""
    if NAME_PATTERN.fullmatch(name):
        return
    label = name
    fix = "use a-z, 0-9, dot, dash and underscore"
    if derived_from is not None:
        label = derived_from.name
        fix = f"name it with --name; {fix}"
    raise Fail(USAGE, f"{label}: not a valid name for a stored file; {fix}")
