"""`qd copy`: copies files to many hosts, each completely or not at all."""

from __future__ import annotations

import asyncio
import posixpath
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import click

from agent.core.ops.exec_args import NEW_FILE_MODE
from agent.core.restrictions import Effect
from agent.process.host_text import host_text, is_text
from discovery.errors import Refused
from discovery.identity import NODE_NAME
from discovery.levels import COPY_THEN, KEEPING_COPIES, supports, too_old
from tui.cli.commands.operate.confirm import command_words, confirm_option, say_unconfirmed, warn_of_old_hosts
from tui.cli.common import print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm_command
from tui.cli.targets import near_targets, select_targets
from tui.cli.text_arguments import NOT_TEXT, require_text
from tui.exit_codes import FAILED, OK, USAGE, Fail, error_line
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, print_notice

if TYPE_CHECKING:
    from agent.core.api.commands import ExecItem
    from agent.core.api.operations import Challenge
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
        output: str | None
        """The end of the output of `--then`; None if that command didn't run."""


AT_ONCE = 16
KEYS = (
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
"""The end of what the command of `--then` prints is kept."""
MODE = re.compile(r"0?[0-7]{3,4}")
READABLE_BY_OTHERS = 0o004


@dataclass(frozen=True)
class Destination:
    """Where copied files go, and what the operator said about them."""

    path: str
    is_folder: bool
    """False if `path` is a directory or the new name of a file: the host decides, as for cp and scp."""
    mode: int | None
    owner: str | None
    then: Sequence[str] = ()

    def path_in(self, name: str) -> str:
        return f"{self.path.rstrip('/')}/{name}"

    def fields(self, name: str, challenge: Challenge) -> Fields:
        """Returns the arguments of the op for one file and the version of its target."""
        if self.then and not supports(challenge, COPY_THEN):
            raise Refused("old_build", too_old("it", to="take --then"))
        owner = {} if self.owner is None else {"owner": self.owner}
        if not supports(challenge, KEEPING_COPIES):
            mode = NEW_FILE_MODE if self.mode is None else self.mode
            return {"path": self.path_in(name) if is_text(name) else self.path, "mode": mode, **owner}
        named = owner if self.mode is None else {**owner, "mode": self.mode}
        if not is_text(name):  # it can only arrive under a new name
            return {"path": self.path, **named, "keep": True}
        where = {"path": self.path_in(name)} if self.is_folder else {"path": self.path, "name": name}
        return {**where, **named, "keep": True}


def octal(ctx: click.Context, param: click.Parameter, value: str | None) -> int | None:
    """Parses a file mode in octal digits, as chmod takes it."""
    if value is not None and not MODE.fullmatch(value):
        raise Fail(USAGE, f"--mode {value}: not a file mode; write it in octal, such as 644")
    return None if value is None else int(value, 8)


def user_name(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Accepts the name or number of a user, without a group."""
    if value is not None and (not value or ":" in value or not value.isprintable() or " " in value):
        raise Fail(USAGE, f"--owner {value}: not a user; use a name such as www-data, without a group")
    return value


@click.command("copy", cls=QdCommand)
@click.argument("files", nargs=-1, required=True, metavar="FILE... SELECTOR:/PATH")
@click.option(
    "--mode",
    default=None,
    callback=octal,
    envvar="QD_MODE",
    metavar="MODE",
    help="Mode of the copied files, in octal. Default: the mode of the replaced file, or 644 for a new file.",
)
@click.option(
    "--owner",
    default=None,
    callback=user_name,
    envvar="QD_OWNER",
    metavar="USER",
    help="Owner of the copied files. Default: the owner of the replaced file, or the agent's user for a new file.",
)
@click.option(
    "--then",
    callback=command_words,
    metavar="COMMAND",
    help="Run this command, in quotes, when the files are in place, and again after a rollback by --confirm. It "
    "runs without a shell.",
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

    *sources, to = files
    selector, mark, rest = to.rpartition(":/")
    if not sources or not mark or not selector.strip():
        raise Fail(USAGE, f"copy {to}: {_usage_hint(sources, to)}")
    path = f"/{posixpath.normpath(f'/{rest}').strip('/')}"
    is_folder = len(sources) > 1 or posixpath.basename(rest) in ("", ".", "..")
    require_text([to])
    if is_folder:
        names = (Path(source).name for source in sources)
        require_text(
            names, f"give it another name there: `qd copy FILE {selector}:{posixpath.join(path, 'NAME')}`"
        )
    to_there = Destination(path, is_folder, mode, owner, then or ())
    condition = None if confirm is None else new_condition(confirm)
    return run_async(_copy(scope, [Path(name) for name in sources], selector.split(), to_there, condition))


def _usage_hint(sources: Sequence[str], to: str) -> str:
    """Returns why there is nothing to copy, or no place for it, and what to write."""
    node, mark, path = sources[0].partition(":/") if sources else ("", "", "")
    if mark and not Path(sources[0]).exists():
        node = node if NODE_NAME.fullmatch(node.rpartition("@")[2]) else "NODE"  # `qd ssh` takes no filter
        fetch = shlex.join(
            ["qd", "ssh", node, "cat", shlex.quote(f"/{path}")]
        )  # the host's shell reads it again
        return f"files are copied to nodes only; to fetch one, use `{fetch} > FILE`"
    node, mark, path = to.rpartition(":")
    if sources and node.strip() and mark:
        is_home = not path or path.startswith(("~", "."))
        return f"not an absolute path; use {shlex.quote(node + ':/' + ('DIR/' if is_home else path))}"
    return "missing file or destination; use `qd copy FILE NODE:/DIR/`"


async def _copy(
    scope: Scope, files: Sequence[Path], words: Sequence[str], to: Destination, condition: Condition | None
) -> int:
    from agent.programs.copies.upload import UploadSource
    from tui.ops.ways_in import note_ways_in

    offers = [UploadSource(path) for path in files]
    copied: list[CopyResult] = []
    try:
        async with scope.resolver() as resolver:
            selection = await select_targets(
                resolver, "copy", words, scope.mesh, confirm_with=scope, effect=Effect.WRITE_FILES
            )
            targets, missed = await near_targets(resolver, selection), selection.missed
            signer = await scope.signer()
            what = f"{', '.join(str(path) for path in files)} to {to.path}"
            if to.then:
                what += f", then {shlex.join(to.then)}"
            await confirm_command(scope, resolver, "copy", what, selection)
            warn_of_old_hosts(condition, targets)
            say_unconfirmed(condition, bool(to.then))  # its command may take long, or cut the connection
            noted = await asyncio.gather(
                *(note_ways_in(scope.home, target) for target in targets if condition)
            )
            for offer in offers:
                await asyncio.to_thread(offer.compute_hash)
                incomplete = {row["id"] for row in copied if row["result"] != "done"}
                more = [dict(noted[at] if noted else {}) for at in range(len(targets))]
                for fields, target in zip(more, targets, strict=True) if to.then else ():
                    fields |= {"then": to.then, "more": offer is not offers[-1] or target.id in incomplete}
                copied += await _one_file(offer, to, more, targets, signer, condition)
    finally:
        for offer in offers:
            offer.close()
    if scope.json:
        unresolved = [
            {"node": row["target"], "result": row["result"], "reason": row["reason"]} for _, _, row in missed
        ]
        print_json([*map(_json_row, copied), *map(_json_row, unresolved)])
    else:
        _tell(copied)
        _tell_then(copied, to.then)
    warn(copied, to)
    say_unconfirmed(condition, not to.then and any(row["confirm_id"] for row in copied))
    return max(
        [FAILED if row["status"] else exit_status(row) for row in copied]
        + [status for _, status, _ in missed],
        default=OK,
    )


async def _one_file(
    offer: UploadSource,
    to: Destination,
    more: Sequence[Fields],
    targets: Sequence[Target],
    signer: Signer,
    condition: Condition | None,
) -> list[CopyResult]:
    """Copies one file to all targets at the same time. `more` has further arguments for each of them."""
    from tui.cli.commands.storage.artifacts import Progress
    from tui.ops.condition import with_condition
    from tui.ops.exec_many import BEGINNING, exec_on, exec_on_all

    about = {"hash": offer.hash, "list": offer.list_digest, "size": offer.size}
    for client in {id(target.client): target.client for target in targets}.values():
        client.link.methods = {**client.link.methods, **offer.methods()}
    hosts = f"{len(targets)} hosts" if len(targets) > 1 else "".join(t.name for t in targets)
    bar = Progress(f"copying {offer.path.name} to {hosts}", offer.size * len(targets))
    done = [0] * len(targets)

    turns = asyncio.Semaphore(BEGINNING)

    ran: dict[int, tuple[ExecItem, str]] = {}
    """The placed file and the command's output, for each host that went on to the command of `--then`."""

    async def one(at: int) -> ExecResult:
        sent: dict[str, object] = {}
        placed: ExecItem = {}
        output = bytearray()

        def fields(challenge: Challenge) -> Fields:
            sent.update(to.fields(offer.path.name, challenge))
            return {**sent, **about, **more[at]}

        def as_file(challenge: Challenge) -> Fields:
            return sent | about

        async def heard(item: ExecItem) -> None:
            if isinstance(item.get("done"), int):
                done[at] = item["done"]
                bar.at(sum(done))
            elif "path" in item:
                placed.update(item)
            output.extend(item.get("out") or item.get("err") or b"")
            del output[:-OUTPUT_BYTES]

        outcome = await exec_on("copy", targets[at], signer, with_condition(fields, condition), heard, turns)
        if outcome["code"] == "is_directory" and not is_text(offer.path.name):
            outcome["reason"] = f"{host_text(offer.path.name)}: {NOT_TEXT}; give it another name in {to.path}"
        is_old = "keep" not in sent
        if is_old and outcome["code"] == "no_directory" and not to.is_folder:
            sent["path"] = to.path
            outcome = await exec_on("copy", targets[at], signer, as_file, heard, turns)
        if placed:
            ran[at] = (placed, host_text(bytes(output)))
            if outcome["result"] != "done":
                outcome["reason"] = f"the file is in place; --then: {outcome['reason']}"
        return {"path": str(sent.get("path", to.path)), "old_build": is_old and bool(sent), **outcome}

    try:
        ended = await exec_on_all(len(targets), one, AT_ONCE)
    finally:
        bar.end()
    results = []
    for at, (target, outcome) in enumerate(zip(targets, ended, strict=True)):
        is_placed = outcome["result"] == "done" or at in ran
        result: CopyResult = {
            "node": target.name,
            "file": str(offer.path),
            "created": None,
            "open_to_all": None,
            "link_to": None,
            "link_kept": None,
            "confirm_id": condition["id"] if condition and is_placed else None,
            "status": None,
            "output": None,
            "id": target.id,
            "mesh": target.mesh,
            "hash": offer.hash,
            "size": offer.size,
            **outcome,
        }
        if at in ran:
            placed_file, command_output = ran[at]
            result = {**result, **placed_file, "output": command_output}
        results.append(result)
    return results


def _json_row(row: Mapping[str, object]) -> dict[str, object]:
    """Returns a row with all documented keys, which come first."""
    return {**dict.fromkeys(KEYS), **row}


def _tell(rows: Sequence[CopyResult]) -> None:
    """Prints a line for each copied file, and one for each host that failed."""
    done = [row for row in rows if row["result"] == "done"]
    for path, link_to, kept in dict.fromkeys((r["path"], r["link_to"], r["link_kept"]) for r in done):
        names = [
            r["node"] for r in done if (r["path"], r["link_to"], r["link_kept"]) == (path, link_to, kept)
        ]
        link = f"; it is a link to {link_to}, which was replaced" if kept else f"; it was a link to {link_to}"
        print_text(f"{path}: copied to {', '.join(names)}{link if link_to else ''}")
    for row in rows:
        if row["result"] != "done":
            print_notice(
                error_line(
                    f"copy {row['node']}: {row['reason']}", exit_status(row), "copy", row["code"] or ""
                )
            )


def _tell_then(rows: Sequence[CopyResult], then: Sequence[str]) -> None:
    """Prints where the command of `--then` succeeded, and its last lines where it failed."""
    command = shlex.join(then)
    if names := [row["node"] for row in rows if row["status"] == 0]:
        print_text(f"{command}: done on {', '.join(names)}")
    for row in rows:
        if row["status"]:
            head = (
                f"copy {row['node']}: the file is in place, but `{command}` failed with exit {row['status']}"
            )
            for line in (head, *(f"  {line}" for line in (row["output"] or "").splitlines()[-10:])):
                print_notice(line)
    lacking = {row["node"] for row in rows if row["result"] != "done" and row["output"] is None}
    if then and (partly := sorted(lacking & {row["node"] for row in rows if row["result"] == "done"})):
        print_notice(f"{command}: not run on {', '.join(partly)}, because a file is missing there")


def warn(rows: Sequence[CopyResult], to: Destination) -> None:
    """Says where a file may be open to more people than the operator thinks."""
    done = [row for row in rows if row["result"] == "done"]
    if old := sorted({row["node"] for row in done if row["old_build"]}):
        mode = NEW_FILE_MODE if to.mode is None else to.mode
        owner = to.owner or "the user that the agent runs as"
        print_notice(too_old(*old, to=f"keep mode and owner (now {mode:o}, {owner})"))
    if to.mode is not None:
        return
    for file in dict.fromkeys(row["file"] for row in done):
        new = [row for row in done if row["file"] == file and row["created"] is not False]
        names = [row["node"] for row in new if row["open_to_all"] is not False]
        if names and not Path(file).stat().st_mode & READABLE_BY_OTHERS:
            print_notice(
                f"{file}: not world-readable here, but all users can read the new file on {', '.join(names)}; "
                "copy it again with --mode 600"
            )
