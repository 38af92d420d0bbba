"""Changes the active spec in place: `qd edit`, and the subcommands of `qd checks`."""

import asyncio
import logging
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import click

from discovery.errors import LocalError
from tui.cli.commands.spec.apply import (
    Proposal,
    parse_spec,
    print_result,
    read_spec_file,
    review_and_send,
    save_local_copy,
)
from tui.cli.common import is_interactive, is_terminal, print_json, print_text, run_async, scoped
from tui.cli.help_layout import QdCommand
from tui.cli.mesh_choice import choose_mesh
from tui.cli.mesh_client import connect_to_mesh
from tui.client.all_nodes import list_all_nodes
from tui.exit_codes import FAILED, OK, USAGE, Fail, as_usage_error
from tui.ops.apply_spec import (
    CurrentSpec,
    SpecTarget,
    blank_apply,
    diff_with_current,
    find_target,
    read_current,
    spec_error,
)
from tui.ops.op_result import SUCCESS_RESULTS
from tui.ops.scope import Scope, print_notice
from tui.ops.spec_files import TEMPLATE, configured_editor, drafts_folder, editor
from tui.prompts import ask_yes
lazy from tui.client.client import Client
lazy from tui.model.spec.spec_edits import SpecEdit, edited_text

logger = logging.getLogger(__name__)

RETRY_DELAY_MAX_S = 0.3


async def _read_active(scope: Scope, client: Client) -> tuple[SpecTarget, CurrentSpec]:
    rows = await list_all_nodes(client, client.mesh)
    target = await find_target(client, rows, client.mesh)
    return target, await read_current(target, scope.timeout_s)


async def apply_edit(scope: Scope, command: str, change: SpecEdit, secrets: Mapping[str, bytes] = {}) -> int:
    """Applies `change` to the active spec. After a concurrent update, retries on the newer spec until --timeout.

    `secrets` are the values of new secrets that the change refers to, by name.
    """
    deadline = time.monotonic() + scope.timeout_s
    is_retry = False
    async with await connect_to_mesh(scope) as client:
        while True:
            target, current = await _read_active(scope, client)
            source = f"mesh {target.mesh}"
            if current.spec is None:
                raise Fail(FAILED, f"{source}: {current.unread}")
            before = current.text or ""
            if is_retry and change.is_in(current.spec):
                logger.debug("spec %s already contains this change", current.op_id)
                save_local_copy(scope, target.mesh, before)
                return _print_unchanged(scope, command, target, current, "done")

            with as_usage_error(source, LocalError):
                text = edited_text(before, current.spec, change)
            if text == before:
                return _print_unchanged(scope, command, target, current)

            proposal = Proposal(
                source, text, parse_spec(source, text), command=command, is_edit=True, secrets=secrets
            )
            result = await review_and_send(scope, target, current, proposal)
            if result is None:
                return OK
            if result["code"] != "superseded" or time.monotonic() > deadline:
                return print_result(scope, command, result)
            print_notice("the spec has changed in the meantime; retrying with the new one")
            is_retry = True
            await asyncio.sleep(random.uniform(0, RETRY_DELAY_MAX_S))


def _print_unchanged(
    scope: Scope, command: str, target: SpecTarget, current: CurrentSpec, message: str = "nothing to change"
) -> int:
    if not scope.json:
        print_text(f"{command} {target.mesh}: {message}")
        return OK
    diff = None if current.spec is None else diff_with_current(current, current.spec, target.rows)
    row = {**blank_apply(target, current), "diff": None if diff is None else diff.document()}
    if scope.options["dry_run"]:
        print_json([{**row, "dry_run": True}])
    else:
        print_json([{**row, "result": "done", "reason": message, "took_ms": 0.0}])
    return OK


@click.command(cls=QdCommand)
@scoped("dry_run", "yes", "timeout")
def edit(scope: Scope) -> int:
    """Open the active spec in your editor ($VISUAL or $EDITOR), then show the changes and apply them.

    If someone else changes the spec in the meantime, nothing is applied. Edits that weren't applied are saved to a
    file. Requires the admin role.

    \b
    Example:
      qd edit
    """
    if not configured_editor() and not is_terminal(sys.stdin):
        raise Fail(USAGE, "edit: no terminal for an editor; set EDITOR, or use `qd apply FILE`")
    argv = editor()
    scope = choose_mesh(scope)
    # No connection stays open while the editor runs, which may take hours.
    target, current = run_async(_fetch_active(scope))
    scope = replace(scope, mesh=target.mesh)
    original = (current.text or TEMPLATE.format(mesh=target.mesh)).replace("\r\n", "\n")
    draft = _new_draft(scope, target.mesh, original)
    try:
        proposal = _edit_until_valid(scope, argv, draft, original, current, target)
        if proposal is None:
            draft.unlink()
            return _print_unchanged(scope, "edit", target, current)
        return run_async(_send_draft(scope, proposal, draft))
    except Fail as error:
        if _is_changed(draft, original) and str(draft) not in str(error):
            raise Fail(error.status, f"{error} (your edits are saved in {draft})") from error
        raise
    except BaseException:
        if _is_changed(draft, original):
            print_notice(f"your edits are saved in {draft}")
        raise
    finally:
        if not _is_changed(draft, original):
            draft.unlink(missing_ok=True)


async def _fetch_active(scope: Scope) -> tuple[SpecTarget, CurrentSpec]:
    async with await connect_to_mesh(scope) as client:
        target, current = await _read_active(scope, client)
    if current.op_id and current.text is None:
        raise Fail(FAILED, f"edit: {current.unread}; ask a node of mesh {target.mesh} with --via")
    return target, current


def _new_draft(scope: Scope, mesh: str, text: str) -> Path:
    """Writes spec text to a new private file for the user to edit, and returns the path.

    The file name is unique, so that concurrent edits never share a draft.
    """
    folder = drafts_folder(scope.home)
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    descriptor, name = tempfile.mkstemp(".toml", f"{mesh}.", folder)
    with os.fdopen(descriptor, "wb") as file:
        file.write(text.encode())
    return Path(name)


def _is_changed(draft: Path, original: str) -> bool:
    return draft.exists() and draft.read_bytes() != original.encode()


def _edit_until_valid(
    scope: Scope, argv: list[str], draft: Path, original: str, current: CurrentSpec, target: SpecTarget
) -> Proposal | None:
    """Returns the edited spec, or None if the text is unchanged. On a terminal, offers to correct an invalid spec."""
    path = str(draft)
    while True:
        _run_editor([*argv, path])
        try:
            text = read_spec_file(path)
            if text == original:
                return None
            spec = parse_spec(path, text)
            refusal = spec_error(spec, current, target.rows)
            if refusal:
                raise Fail(USAGE, f"{path}: {refusal}")
        except Fail as error:
            if not is_interactive(scope):
                raise
            print_notice(str(error).removeprefix(f"{path}: "))
            if not ask_yes("edit again?", default=True):
                raise
        else:
            return Proposal(path, text, spec, command="edit", base=current.op_id, is_edit=True)


def _run_editor(argv: list[str]) -> None:
    # Only the editor should react to Ctrl+C. Unlike SIG_IGN, a handler is not inherited.
    previous_handler = signal.signal(signal.SIGINT, lambda number, frame: None)
    try:
        status = subprocess.call(argv)
    except OSError as error:
        raise Fail(USAGE, f"edit: {argv[0]}: {error.strerror}; set EDITOR to an installed editor") from error
    finally:
        signal.signal(signal.SIGINT, previous_handler)
    if status:
        raise Fail(FAILED, f"edit: the editor exited with status {status}; nothing was applied")


async def _send_draft(scope: Scope, proposal: Proposal, draft: Path) -> int:
    async with await connect_to_mesh(scope) as client:
        target, current = await _read_active(scope, client)
        result = await review_and_send(scope, target, current, proposal)
    if result is None:
        print_notice(f"your edits are saved in {draft}")
        return OK
    if result["result"] in SUCCESS_RESULTS:
        draft.unlink(missing_ok=True)
    else:
        result["reason"] = f"{result['reason']} (your edits are saved in {draft})"
    return print_result(scope, "edit", result)
