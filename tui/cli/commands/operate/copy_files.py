"""`qd copy`: copies files to many hosts. Each file is written atomically."""

from __future__ import annotations

import asyncio
import logging
import posixpath
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agent.core.restrictions import Effect
from discovery.identity import NODE_NAME
from discovery.text import os_text
from tui.cli.commands.operate.confirm import (
    confirm_option,
    parse_command_option,
    remind_to_confirm,
)
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm_command
from tui.cli.targets import select_targets, targets_via_own_mesh
from tui.cli.text_arguments import NOT_TEXT, is_text, require_text
from tui.exit_codes import FAILED, OK, USAGE, Fail, error_line
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from agent.core.api.commands import ExecItem
    from agent.programs.copies.upload import UploadSource
    from tui.keys.signers import Fields, Signer
    from tui.ops.condition import Condition
    from tui.ops.exec_many import ExecResult
    from tui.ops.sender import Target

    class CopyResult(ExecResult):
        """The result for one file on one host. `_json_row` gives the keys their printed order."""

        node: str
        file: str
        id: str
        mesh: str
        hash: str
        size: int
        old_build: bool
        """Always False. Scripts may read this key of `--json`."""
        output: str | None
        """The end of the output of `--then`; None if that command didn't run."""


logger = logging.getLogger(__name__)


MAX_PARALLEL_HOSTS = 16
JSON_KEYS = (
    "node",
    "file",
    "path",
    "result",
    "reason",
    "took_ms",
    "created",
    "open_to_all",
    "link_to",
    "link_kept",
    "confirm_id",
    "status",
    "output",
)
OUTPUT_BYTES = 4096
"""Number of bytes that are retained from the end of the `--then` command's output."""
OUTPUT_LINES_SHOWN = 10
MODE_PATTERN = re.compile(r"0?[0-7]{3,4}")
READABLE_BY_OTHERS = 0o004


@dataclass(frozen=True)
class Destination:
    """The remote path of a copy, with the values of --mode, --owner and --then."""

    path: str
    is_folder: bool
    """True if `path` must be a directory. Otherwise the host checks if it is a directory or a file name, as cp does."""
    mode: int | None
    owner: str | None
    then: Sequence[str] = ()

    def path_in(self, name: str) -> str:
        return f"{self.path.rstrip('/')}/{name}"

    def fields(self, name: str) -> Fields:
        """Returns the `copy` op's arguments for the file `name`."""
        owner = {} if self.owner is None else {"owner": self.owner}
        attributes = owner if self.mode is None else {**owner, "mode": self.mode}
        if not is_text(name):  # An op can't carry a name that isn't UTF-8, so `path` must be the new name.
            return {"path": self.path, **attributes, "keep": True}
        location = {"path": self.path_in(name)} if self.is_folder else {"path": self.path, "name": name}
        return {**location, **attributes, "keep": True}


def _parse_mode(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    """Parses a file mode in octal digits, as chmod takes it."""
    if value is not None and not MODE_PATTERN.fullmatch(value):
        raise Fail(USAGE, f"--mode {value}: not a file mode; write it in octal, such as 644")
    return None if value is None else int(value, 8)


def _parse_owner(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Accepts the name or number of a user, without a group."""
    if value is not None and (not value or ":" in value or not value.isprintable() or " " in value):
        raise Fail(USAGE, f"--owner {value}: not a user; use a name such as www-data, without a group")
    return value


@click.command("copy", cls=QdCommand)
@click.argument("files", nargs=-1, required=True, metavar="FILE... SELECTOR:/PATH")
@click.option(
    "--mode",
    default=None,
    callback=_parse_mode,
    metavar="MODE",
    help="Mode of the copied files, in octal. Default: the mode of the replaced file, or 644 for a new file.",
)
@click.option(
    "--owner",
    default=None,
    callback=_parse_owner,
    metavar="USER",
    help="Owner of the copied files. Default: the owner of the replaced file, or the agent's user for a new file.",
)
@click.option(
    "--then",
    callback=parse_command_option,
    metavar="COMMAND",
    help="Command to run after copying, in quotes. It runs without a shell, and runs again after a rollback.",
)
@confirm_option("Restore the old file after this time, such as 5m, unless you run `qd confirm` first.")
@scoped("yes")
def copy(
    scope: Scope,
    files: tuple[str, ...],
    mode: int | None,
    owner: str | None,
    then: list[str] | None,
    confirm: int | None,
) -> int:
    """Copy FILEs to all selected nodes. Each file is written atomically.

    SELECTOR: as for `qd run`; put several words in quotes. PATH is an existing directory, or the new name of a single
    FILE. A file that is replaced keeps its mode, owner and access control list. Requires the admin role.

    \b
    Examples:
      qd copy motd web-1:/etc/
      qd copy 10.network web-1:/etc/systemd/network/ --then 'networkctl reload' --confirm 5m
    """
    from tui.ops.condition import new_condition

    *sources, remote = files
    selector, separator, rest = remote.rpartition(":/")
    if not sources or not separator or not selector.strip():
        raise Fail(USAGE, f"copy {remote}: {_usage_hint(sources, remote)}")
    path = f"/{posixpath.normpath(f'/{rest}').strip('/')}"
    is_folder = len(sources) > 1 or posixpath.basename(rest) in ("", ".", "..")
    require_text([remote])
    if is_folder:
        names = (Path(source).name for source in sources)
        require_text(
            names, f"give it another name there: `qd copy FILE {selector}:{posixpath.join(path, 'NAME')}`"
        )
    destination = Destination(path, is_folder, mode, owner, then or ())
    condition = None if confirm is None else new_condition(confirm)
    return run_async(_copy(scope, [Path(name) for name in sources], selector.split(), destination, condition))


def _usage_hint(sources: Sequence[str], remote: str) -> str:
    """Returns an error message with the correct syntax, for arguments that don't match `FILE... NODE:/PATH`."""
    node, separator, path = sources[0].partition(":/") if sources else ("", "", "")
    if separator and not Path(sources[0]).exists():
        # The source is remote, so the user wants to download a file.
        if not NODE_NAME.fullmatch(node.rpartition("@")[2]):
            node = "NODE"  # `qd ssh` takes no filter.
        # The path is quoted twice, because the host's shell parses it again.
        fetch = shlex.join(["qd", "ssh", node, "cat", shlex.quote(f"/{path}")])
        return f"files are copied to nodes only; to fetch one, use `{fetch} > FILE`"
    node, separator, path = remote.rpartition(":")
    if sources and node.strip() and separator:
        is_home = not path or path.startswith(("~", "."))
        return f"not an absolute path; use {shlex.quote(node + ':/' + ('DIR/' if is_home else path))}"
    return "missing file or destination; use `qd copy FILE NODE:/DIR/`"


async def _copy(
    scope: Scope,
    files: Sequence[Path],
    selectors: Sequence[str],
    destination: Destination,
    condition: Condition | None,
) -> int:
    from agent.programs.copies.upload import UploadSource

    uploads = [UploadSource(path) for path in files]
    try:
        async with scope.resolver() as resolver:
            selection = await select_targets(
                resolver, "copy", selectors, scope.mesh, effect=Effect.WRITE_FILES
            )
            targets = await targets_via_own_mesh(resolver, selection)
            signer = await scope.signer()
            summary = f"{', '.join(str(path) for path in files)} to {destination.path}"
            if destination.then:
                summary += f", then {shlex.join(destination.then)}"
            await confirm_command(scope, resolver, "copy", summary, selection)
            # Print the reminder in advance if there is a --then command, which may be slow or cut the connection.
            remind_to_confirm(condition, bool(destination.then))
            results = await _copy_files(scope, uploads, destination, targets, signer, condition)
    finally:
        for upload in uploads:
            upload.close()

    missed = selection.missed
    if scope.json:
        unresolved = [
            {"node": row["target"], "result": row["result"], "reason": row["reason"]} for _, _, row in missed
        ]
        print_json([*map(_json_row, results), *map(_json_row, unresolved)])
    else:
        _print_results(results)
        _print_then_results(results, destination.then)
    if destination.mode is None:
        warn_of_world_readable(results)
    remind_to_confirm(condition, not destination.then and any(row["confirm_id"] for row in results))
    statuses = [FAILED if row["status"] else exit_status(row) for row in results]
    statuses += [status for _, status, _ in missed]
    return max(statuses, default=OK)


async def _copy_files(
    scope: Scope,
    uploads: Sequence[UploadSource],
    destination: Destination,
    targets: Sequence[Target],
    signer: Signer,
    condition: Condition | None,
) -> list[CopyResult]:
    """Copies the files one after the other, and returns a result for each file and target."""
    from tui.ops.access_probe import probe_access

    access_fields: Sequence[Fields] = [{} for _ in targets]
    if condition:
        access_fields = await asyncio.gather(*(probe_access(scope.home, target) for target in targets))

    results: list[CopyResult] = []
    for upload in uploads:
        await asyncio.to_thread(upload.compute_hash)
        extra_fields = [dict(fields) for fields in access_fields]
        if destination.then:
            failed_ids = {row["id"] for row in results if row["result"] != "done"}
            for fields, target in zip(extra_fields, targets, strict=True):
                fields["then"] = destination.then
                # `more` holds the command back: it runs only after the last file, and only if no file failed.
                fields["more"] = upload is not uploads[-1] or target.id in failed_ids
        results += await _FileCopy(upload, destination, targets, extra_fields, signer, condition).run()
    return results


class _FileCopy:
    """Copies one file to all targets in parallel. `extra_fields` has additional op arguments for each target."""

    def __init__(
        self,
        upload: UploadSource,
        destination: Destination,
        targets: Sequence[Target],
        extra_fields: Sequence[Fields],
        signer: Signer,
        condition: Condition | None,
    ) -> None:
        from tui.cli.commands.storage.artifacts import Progress
        from tui.ops.exec_many import MAX_CONCURRENT_STARTS

        self._upload = upload
        self._destination = destination
        self._targets = targets
        self._extra_fields = extra_fields
        self._signer = signer
        self._condition = condition
        self._start_slots = asyncio.Semaphore(MAX_CONCURRENT_STARTS)
        hosts = f"{len(targets)} hosts" if len(targets) > 1 else "".join(target.name for target in targets)
        self._progress = Progress(f"copying {upload.path.name} to {hosts}", upload.size * len(targets))
        self._bytes_done = [0] * len(targets)
        self._then_runs: dict[int, tuple[ExecItem, str]] = {}
        """(details of the written file, command output) for each target that reached `--then`, by target index."""

    async def run(self) -> list[CopyResult]:
        """Copies the file, and returns the results in the order of the targets."""
        from tui.ops.exec_many import exec_on_all

        # The agents fetch the file's content by calling back over the same connections.
        clients = {id(target.client): target.client for target in self._targets}
        for client in clients.values():
            client.link.methods = {**client.link.methods, **self._upload.methods()}
        try:
            outcomes = await exec_on_all(len(self._targets), self._copy_to, MAX_PARALLEL_HOSTS)
        finally:
            self._progress.clear()
        return [self._result(index, outcome) for index, outcome in enumerate(outcomes)]

    async def _copy_to(self, index: int) -> ExecResult:
        """Copies the file to the target at `index`, and returns the outcome with the remote path.

        The target streams back its progress and, with --then, the details of the written file and the output of the
        --then command.
        """
        from tui.ops.condition import with_condition
        from tui.ops.exec_many import exec_on

        target = self._targets[index]
        destination = self._destination
        upload = self._upload
        name = upload.path.name
        content_fields = {"hash": upload.hash, "list": upload.list_digest, "size": upload.size}
        file_fields = destination.fields(name)
        written_file: ExecItem = {}
        output = bytearray()

        async def on_item(item: ExecItem) -> None:
            if isinstance(item.get("done"), int):
                self._bytes_done[index] = item["done"]
                self._progress.update(sum(self._bytes_done))
            elif "path" in item:
                written_file.update(item)
            output.extend(item.get("out") or item.get("err") or b"")
            del output[:-OUTPUT_BYTES]

        fields = with_condition(
            {**file_fields, **content_fields, **self._extra_fields[index]}, self._condition
        )
        outcome = await exec_on("copy", target, self._signer, fields, on_item, self._start_slots)
        if outcome["code"] == "is_directory" and not is_text(name):
            outcome["reason"] = f"{os_text(name)}: {NOT_TEXT}; give it another name in {destination.path}"

        if written_file:
            self._then_runs[index] = (written_file, output.decode(errors="backslashreplace"))
            if outcome["result"] != "done":
                outcome["reason"] = f"the file is in place; --then: {outcome['reason']}"
        return {"path": str(file_fields["path"]), **outcome}

    def _result(self, index: int, outcome: ExecResult) -> CopyResult:
        target = self._targets[index]
        is_written = outcome["result"] == "done" or index in self._then_runs
        result: CopyResult = {
            "node": target.name,
            "file": str(self._upload.path),
            "created": None,
            "open_to_all": None,
            "link_to": None,
            "link_kept": None,
            "confirm_id": self._condition["id"] if self._condition and is_written else None,
            "status": None,
            "output": None,
            "id": target.id,
            "mesh": target.mesh,
            "hash": self._upload.hash,
            "size": self._upload.size,
            "old_build": False,
            **outcome,
        }
        if index in self._then_runs:
            written_file, output = self._then_runs[index]
            result = {**result, **written_file, "output": output}
        return result


def _json_row(row: Mapping[str, object]) -> dict[str, object]:
    """Returns `row` as `--json` prints it: the JSON_KEYS first, with None if missing, and then any other keys."""
    return {**dict.fromkeys(JSON_KEYS), **row}


def _print_results(rows: Sequence[CopyResult]) -> None:
    """Prints a line for each copied file, and one for each host that failed."""
    nodes_by_file: dict[tuple[str, str | None, bool | None], list[str]] = {}
    for row in rows:
        if row["result"] == "done":
            nodes_by_file.setdefault((row["path"], row["link_to"], row["link_kept"]), []).append(row["node"])
    for (path, link_to, is_link_kept), names in nodes_by_file.items():
        line = f"{path}: copied to {', '.join(names)}"
        if link_to and is_link_kept:
            line += f"; it is a link to {link_to}, which was replaced"
        elif link_to:
            line += f"; it was a link to {link_to}"
        print_text(line)

    for row in rows:
        if row["result"] != "done":
            text = f"copy {row['node']}: {row['reason']}"
            print_notice(error_line(text, exit_status(row), "copy", row["code"] or ""))


def _print_then_results(rows: Sequence[CopyResult], then: Sequence[str]) -> None:
    """Prints the hosts on which the `--then` command succeeded, failed (with its last output) or was skipped."""
    command = shlex.join(then)
    succeeded = [row["node"] for row in rows if row["status"] == 0]
    if succeeded:
        print_text(f"{command}: done on {', '.join(succeeded)}")
    for row in rows:
        if row["status"]:
            print_notice(
                f"copy {row['node']}: the file is in place, but `{command}` failed with exit {row['status']}"
            )
            for line in (row["output"] or "").splitlines()[-OUTPUT_LINES_SHOWN:]:
                print_notice(f"  {line}")
    skipped = _incomplete_hosts(rows)
    if then and skipped:
        print_notice(f"{command}: not run on {', '.join(skipped)}, because a file is missing there")


def _incomplete_hosts(rows: Sequence[CopyResult]) -> list[str]:
    """Returns the names of the hosts that received some of the files, but not all."""
    failed = {row["node"] for row in rows if row["result"] != "done" and row["output"] is None}
    succeeded = {row["node"] for row in rows if row["result"] == "done"}
    return sorted(failed & succeeded)


def warn_of_world_readable(rows: Sequence[CopyResult]) -> None:
    """Warns of each file that isn't world-readable locally, but whose new copy on a host is."""
    exposed = [row for row in rows if row["result"] == "done" and row["created"] and row["open_to_all"]]
    for file in dict.fromkeys(row["file"] for row in exposed):
        if not Path(file).stat().st_mode & READABLE_BY_OTHERS:
            names = ", ".join(row["node"] for row in exposed if row["file"] == file)
            print_notice(
                f"{file}: not world-readable here, but all users can read the new file on {names}; "
                "copy it again with --mode 600"
            )
