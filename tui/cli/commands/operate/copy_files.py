"""`qd copy`: copies files and folders to many hosts."""

import posixpath
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import click

from agent.protocol.restrictions import Effect
from discovery.identity import NODE_NAME
from discovery.text import clean, os_text
from discovery.wording import counted, with_advice
from tui.cli.commands.operate.confirm import confirm_option, parse_command_option, remind_to_confirm
from tui.cli.common import needs_confirmation, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.preview import confirm_command
from tui.cli.targets import select_targets, targets_via_own_mesh
from tui.cli.text_arguments import NOT_TEXT, is_text, require_text
from tui.exit_codes import OK, USAGE, Fail, error_line
from tui.ops.condition import Condition, new_condition, with_condition
from tui.ops.op_result import exit_status
from tui.ops.scope import Scope, print_notice
from tui.prompts import dialogue
lazy from agent.protocol.api.commands import CopiedFile
lazy from tui.cli.commands.storage.artifacts import Progress
lazy from tui.keys.signers import Fields
lazy from tui.ops.copy_diff import diff_lines
lazy from tui.ops.copy_hosts import Copier, HostCopy
lazy from tui.ops.copy_source import CopySource
lazy from tui.ops.sender import Target

JSON_KEYS = (
    "node", "file", "path", "result", "reason", "took_ms", "created", "open_to_all", "link_to", "link_kept",
    "confirm_id", "status", "output", "id", "mesh", "hash", "size", "old_build", "code", "op_id", "rolled_back", "diff",
)  # fmt: skip
OUTPUT_LINES_SHOWN = 10
FILES_SHOWN = 20
DIFF_LINES_SHOWN = 200
"""Maximum length of the diff before the question. `--dry-run` prints all of it."""
AUDITED_NAMES_CHARS = 500
ADVICE = {
    "then_failed": "correct the files, and copy them again",
    "no_program": "correct the command of --then",
    "not_tried": "nothing has changed there",
    "is_directory": "choose another name",
    "not_a_directory": "choose another name",
}
MODE_PATTERN = re.compile(r"0?[0-7]{3,4}")


@dataclass(frozen=True)
class CopyRequest:
    """The arguments and options of a `qd copy`."""

    sources: Sequence[str]
    path: str
    is_folder: bool
    """True if `path` must be a directory. Otherwise the host checks if it is a directory or a new name, as cp does."""
    mode: int | None = None
    owner: str | None = None
    then: Sequence[str] = ()
    condition: Condition | None = None

    def local_paths(self) -> dict[str, Path]:
        """Returns each source's path by its name below the destination. A single source has the empty name."""
        if len(self.sources) == 1:
            return {"": Path(self.sources[0])}
        paths: dict[str, Path] = {}
        for source in sorted(self.sources, key=lambda source: bool(_name_of(source))):
            other = paths.setdefault(_name_of(source), Path(source))
            if other != Path(source):
                raise Fail(
                    USAGE, f"copy {source}: would overwrite the copy of {other}; copy only one of them"
                )
        return paths

    def fields(self) -> Fields:
        names = [_name_of(source) for source in self.sources]
        fields: dict[str, object] = {
            "path": self.path,
            "mode": self.mode,
            "owner": self.owner,
            "then": self.then,
        }
        if len(names) > 1:
            listed = ",".join(names)
            fields["sources"] = listed[:AUDITED_NAMES_CHARS] + ("…" if listed[AUDITED_NAMES_CHARS:] else "")
        elif names[0] and self.is_folder:
            fields["path"] = posixpath.join(self.path, names[0])
        elif names[0] and is_text(names[0]):  # An op can't carry another name, so `path` must be the new one.
            fields["name"] = names[0]
        return with_condition(fields, self.condition)


def _name_of(source: str) -> str:
    """Returns a source's name in the destination folder. It is empty for `DIR/.`, which copies only the content of DIR."""
    name = posixpath.basename(source.rstrip("/"))
    return "" if name in (".", "..") else name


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
    callback=_parse_mode,
    metavar="MODE",
    help="Mode of the copied files, in octal. Default: the mode of the replaced file, or of the source for a new file.",
)
@click.option(
    "--owner",
    callback=_parse_owner,
    metavar="USER",
    help="Owner of the copied files. Default: the owner of the replaced file, or the agent's user for a new file.",
)
@click.option(
    "--then",
    callback=parse_command_option,
    metavar="COMMAND",
    help="Command to run after copying, in quotes. It runs without a shell, on one host at a time. If it fails, "
    "the host restores its old files and runs it again, and the copy stops.",
)
@confirm_option("Restore the old files after this time, such as 5m, unless you run `qd confirm` first.")
@scoped(
    "yes",
    "dry_run",
    "at_once",
    dry_run="Show a diff for each host, and change nothing.",
    at_once="With --then: copy to all hosts in parallel.",
)
def copy(
    scope: Scope,
    files: tuple[str, ...],
    mode: int | None,
    owner: str | None,
    then: list[str] | None,
    confirm: int | None,
) -> int:
    """Copy files and folders to all selected nodes. Shows a diff and asks for confirmation first.

    SELECTOR: as for `qd run`; put several words in quotes. PATH is an existing directory, or the new name of a single
    FILE. DIR/. copies a folder's content. A file that is replaced keeps its mode, owner and access control list.
    Requires the admin role.

    \b
    Examples:
      qd copy motd web-1:/etc/
      qd copy conf.d all:/etc/nginx/ --then 'systemctl reload nginx'
      qd copy 10.network web-1:/etc/systemd/network/ --then 'networkctl reload' --confirm 5m
    """
    *sources, remote = files
    selector, separator, rest = remote.rpartition(":/")
    if not sources or not separator or not selector.strip():
        raise Fail(USAGE, f"copy {remote}: {_usage_hint(sources, remote)}")
    if "" in sources:
        raise Fail(
            USAGE, "copy: a source is empty, as from an unset variable; for the current folder, write ."
        )
    path = f"/{posixpath.normpath(f'/{rest}').strip('/')}"
    is_folder = len(sources) > 1 or posixpath.basename(rest) in ("", ".", "..")
    require_text([remote])
    if is_folder:
        advice = f"give it another name there: `qd copy FILE {selector}:{posixpath.join(path, 'NAME')}`"
        require_text(map(_name_of, sources), advice)
    condition = None if confirm is None else new_condition(confirm)
    request = CopyRequest(sources, path, is_folder, mode, owner, then or (), condition)
    return run_async(_copy(scope, selector.split(), request))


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


async def _copy(scope: Scope, selectors: Sequence[str], request: CopyRequest) -> int:
    source = CopySource(request.local_paths())
    is_dry_run = scope.options["dry_run"]
    async with scope.resolver() as resolver:
        selection = await select_targets(resolver, "copy", selectors, scope.mesh, effect=Effect.WRITE_FILES)
        targets = await targets_via_own_mesh(resolver, selection)
        copier = Copier(source, request.fields(), await scope.signer(), scope.home)
        in_turn = bool(request.then) and not scope.options["at_once"] and request.condition is None
        if is_dry_run:
            hosts = await copier.send_together("compare", targets)
        else:
            if needs_confirmation(scope):
                compared = await copier.send_together("compare", targets)
                with dialogue():
                    _print_preview(request, source, compared)
            await confirm_command(scope, resolver, "copy", _summary(request), selection, in_turn=in_turn)
            # Print the reminder in advance if there is a --then command, which may be slow or cut the connection.
            remind_to_confirm(request.condition, bool(request.then))
            hosts = await _copy_with_progress(copier, targets, in_turn)

    if scope.json:
        rows = [*_json_rows(request, source, hosts, is_dry_run)]
        rows += [
            {"node": row["target"], "result": row["result"], "reason": row["reason"]}
            for _, row in selection.missed
        ]
        print_json([{key: row.get(key) for key in JSON_KEYS} for row in rows])
    elif is_dry_run:
        print_text("\n".join([*_diff(request, source, hosts), "nothing was changed"]))
        _print_failures(request, hosts)
    else:
        _print_copied(request, source, hosts)
        _print_failures(request, hosts)
    if not is_dry_run and not request.then:
        remind_to_confirm(request.condition, any(host.files for host in hosts))
    statuses = [exit_status(host.outcome) for host in hosts] + [name.status for name in selection.missed]
    return max(statuses, default=OK)


def _summary(request: CopyRequest) -> str:
    sources = request.sources
    files = ", ".join(sources) if len(sources) <= FILES_SHOWN else counted(len(sources), "file")
    then = f", then {shlex.join(request.then)}" if request.then else ""
    return f"{files} to {request.path}{then}"


async def _copy_with_progress(copier: Copier, targets: Sequence[Target], in_turn: bool) -> list[HostCopy]:
    label = targets[0].name if len(targets) == 1 else counted(len(targets), "host")
    progress = Progress(f"copying to {label}", copier.source.size * len(targets))
    total = 0

    def on_progress(received: int) -> None:
        nonlocal total
        total += received
        progress.update(total)

    copier = replace(copier, on_progress=on_progress)
    with progress:
        return await (copier.copy_in_turn(targets) if in_turn else copier.send_together("copy", targets))


def _diff(request: CopyRequest, source: CopySource, hosts: Sequence[HostCopy]) -> list[str]:
    """Returns the diff that the copy would apply to each host. Hosts with the same diff share a heading."""
    names_by_diff: dict[tuple[str, ...], list[str]] = {}
    for host in hosts:
        if host.is_done:
            lines = tuple(
                line
                for name, file in host.files.items()
                for line in diff_lines(source.files[name], file, request.mode, request.owner)
            )
            names_by_diff.setdefault(lines, []).append(host.target.name)
    unchanged = " no changes, but --then still runs" if request.then else " no changes"
    return [
        line
        for lines, names in names_by_diff.items()
        for line in (f"{', '.join(names)}:{'' if lines else unchanged}", *lines)
    ]


def _print_preview(request: CopyRequest, source: CopySource, hosts: Sequence[HostCopy]) -> None:
    lines = _diff(request, source, hosts)
    for line in lines[:DIFF_LINES_SHOWN]:
        click.echo(line, err=True)
    if len(lines) > DIFF_LINES_SHOWN:
        print_notice(f"… and {len(lines) - DIFF_LINES_SHOWN} more lines; --dry-run shows all")
    _print_failures(request, hosts)


def _reported_names(source: CopySource) -> list[str]:
    """Returns the names of the copied entries to report. Folders are omitted, unless nothing else is copied."""
    return [name for name, file in source.files.items() if file.entry.kind != "folder"] or list(source.files)


def _json_rows(
    request: CopyRequest, source: CopySource, hosts: Sequence[HostCopy], is_dry_run: bool
) -> Iterator[dict[str, object]]:
    """Yields a row for each file and host."""
    names = _reported_names(source)
    root = Path(str(request.fields()["path"]))
    for name in names:
        local = source.files[name]
        for host in hosts:
            target = host.target
            file: CopiedFile = host.files.get(name, {})
            row: dict[str, object] = {
                "node": target.name,
                "id": target.id,
                "mesh": target.mesh,
                "old_build": False,
                "file": str(local.path),
                "path": str(root / name),
                "size": local.entry.size,
                **file,
                **host.outcome,
                "hash": local.entry.content if local.entry.kind == "file" else None,
            }
            if name != names[-1]:
                row |= {"status": None, "output": None}
            if file and is_dry_run:
                row["result"] = None
                row["diff"] = "\n".join(diff_lines(local, file, request.mode, request.owner))
            elif file and request.condition and not host.outcome.get("rolled_back"):
                row["confirm_id"] = request.condition["id"]
            yield row


def _print_copied(request: CopyRequest, source: CopySource, hosts: Sequence[HostCopy]) -> None:
    """Prints the files that were copied, and the hosts on which `--then` succeeded."""
    done = [host for host in hosts if host.is_done]
    if not done:
        return
    done_on = ", ".join(host.target.name for host in done)
    names = _reported_names(source)
    if len(names) > FILES_SHOWN:
        print_text(f"{request.path}: {counted(len(names), 'file')} copied to {done_on}")
        names = []

    nodes_by_file: dict[tuple[str, str | None, bool], list[str]] = {}
    for name in names:
        for host in done:
            file = host.files[name]
            nodes_by_file.setdefault((file["path"], file["link_to"], file["link_kept"]), []).append(
                host.target.name
            )
    for (path, link_to, is_link_kept), nodes in nodes_by_file.items():
        line = f"{path}: copied to {', '.join(nodes)}"
        if link_to and is_link_kept:
            line += f"; it is a link to {link_to}, which was replaced"
        elif link_to:
            line += f"; it was a link to {link_to}"
        print_text(clean(line))
    if request.then:
        print_text(f"{shlex.join(request.then)}: done on {done_on}")


def _print_failures(request: CopyRequest, hosts: Sequence[HostCopy]) -> None:
    """Prints the reason for each host that didn't succeed, with the last output of `--then`."""
    for host in hosts:
        if host.is_done:
            continue
        outcome = host.outcome
        reason = outcome["reason"]
        advice = ADVICE.get(outcome["code"] or "")
        name = _name_of(request.sources[0])
        if outcome["code"] == "is_directory" and not is_text(name):
            reason = f"{os_text(name)}: {NOT_TEXT}; give it another name in {request.path}"
        elif outcome["result"] != "refused" and outcome["op_id"] and request.then:
            reason = f"{reason}; the host keeps the files only if --then succeeds, and `qd audit` shows that"
        elif host.files and not request.then:
            reason = f"{reason}; {counted(len(host.files), 'file')} had been written"
        text = f"copy {host.target.name}: {with_advice(str(reason), advice) if advice else reason}"
        print_notice(error_line(text, exit_status(outcome), "copy", outcome["code"] or ""))
        for line in outcome.get("output", "").splitlines()[-OUTPUT_LINES_SHOWN:]:
            print_notice(f"  {line}")
