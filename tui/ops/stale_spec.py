"""Protects the active spec from outdated copies: the check of `--base`, and the search for reverted changes."""

import logging
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from agent.chain.admin.admin_rules import SPECS_MAX
from agent.spec.parser import read_spec
from agent.text.formatting import age, date
from discovery.errors import QuarterdeckError
from tui.model.spec.spec_reverts import Entries, entries_of, find_reverts
from tui.ops.edit_marker import is_edit_id
from tui.ops.find_by_id import find_id, ids_like
from tui.ops.spec_history import SpecHistory, read_history
lazy from agent.protocol.lists.specs import ListedSpec
lazy from agent.spec.spec_file import FleetSpec
lazy from tui.keys.signers import Signer
lazy from tui.ops.apply_spec import CurrentSpec, SpecTarget

logger = logging.getLogger(__name__)

VERSIONS_MAX = 200
HISTORY_MAX_CHARS = 2_000_000
"""Limits of the history that is downloaded and parsed for one apply."""


async def is_active(target: SpecTarget, current: CurrentSpec, name: str) -> bool:
    """Returns True if `name` is the active spec's id, or an abbreviation of it.

    Raises Refused `ambiguous` if the abbreviation also matches an older spec.
    """
    if name.upper() == current.op_id:
        return True
    if not ids_like(name, [current.op_id]):
        return False
    history = await _history(target)
    ids = [spec.id for spec in history.specs]
    return find_id(name, ids, f"spec in mesh {target.mesh}", "qd specs") == current.op_id


class RevertWarning(NamedTuple):
    text: str
    is_own_change: bool = False


async def revert_warnings(
    target: SpecTarget,
    current: CurrentSpec,
    spec: FleetSpec,
    find_signer: Callable[[], Awaitable[Signer]] | None,
) -> list[RevertWarning]:
    """Returns a warning for each entry of the active spec that `spec` removes or reverts.

    There is no warning if this operator made the entry's last change by applying a file. `find_signer` supplies the key
    that identifies the operator. If it is None, all such entries get a warning.
    """
    if not current.op_id or current.spec is None or current.spec == spec:
        return []
    try:
        history = await _history(target)
    except (QuarterdeckError, TimeoutError) as error:
        return [
            RevertWarning(f"! the spec history can't be read, so this may revert recent changes: {error}")
        ]
    listed = [each for each in history.specs if not each.undone]
    versions = await _read_versions(history, listed)
    reverts = list(find_reverts(entries_of(spec), versions)) if versions else []
    if not reverts:
        return []
    own_keys = await _fingerprints(find_signer)
    warnings = []
    for undone in reverts:
        # The operator's own edit, such as `qd checks pause`, doesn't show that their file has a colleague's earlier change.
        not_own_edits = (each for each in undone if not _is_own_edit(listed[each.version], own_keys))
        deciding = next(not_own_edits, undone[0])
        revert = undone[0] if listed[deciding.version].fingerprint in own_keys else deciding
        author = listed[revert.version]
        is_own_change = author.fingerprint in own_keys
        if is_own_change and not is_edit_id(author.id):
            logger.debug("no warning for a change in the operator's own file, spec %s", author.id)
            continue
        when = f"{age(history.wall_ms - author.at_ms)} ago ({date(author.at_ms)})"
        text = (
            f"! warning: this {revert.effect} {revert.label}, which {author.by} {revert.last_change} {when}"
        )
        warnings.append(RevertWarning(text, is_own_change))
    return warnings


def _is_own_edit(spec: ListedSpec, own_keys: set[str]) -> bool:
    return spec.fingerprint in own_keys and is_edit_id(spec.id)


async def _history(target: SpecTarget) -> SpecHistory:
    return await read_history(await target.client.in_mesh(target.mesh), target.mesh)


async def _read_versions(history: SpecHistory, listed: list[ListedSpec]) -> list[Entries]:
    """Fetches and parses the earlier specs in `listed`, and returns the entries of each, newest first.

    Stops at the first unreadable spec, or after VERSIONS_MAX different specs or HISTORY_MAX_CHARS characters.
    """
    by_hash: dict[str, Entries] = {}
    versions: list[Entries] = []
    chars = 0
    for spec in listed:
        if spec.sha256 not in by_hash:
            if len(by_hash) >= VERSIONS_MAX or chars >= HISTORY_MAX_CHARS:
                logger.debug("history limit reached at spec %s", spec.id)
                return versions
            try:
                text = await history.text(spec)
                by_hash[spec.sha256] = entries_of(read_spec(text, already_applied=True))
            except (QuarterdeckError, TimeoutError) as error:
                logger.debug("history ends at spec %s: %s", spec.id, type(error).__name__)
                return versions
            chars += len(text)
        versions.append(by_hash[spec.sha256])
    if len(history.specs) < SPECS_MAX:
        versions.append({})  # no spec was dropped, so the oldest one added all of its entries
    return versions


async def _fingerprints(find_signer: Callable[[], Awaitable[Signer]] | None) -> set[str]:
    if find_signer is None:
        return set()
    try:
        signer = await find_signer()
    except QuarterdeckError as error:  # a dry run needs no signing key
        logger.debug("no signing key: %s", error)
        return set()
    return {key.fingerprint for key in (signer, *getattr(signer, "others", ()))}
