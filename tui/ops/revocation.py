"""Supports revoking operator keys: looks up keys, and finds the grants and data that a key created."""

import logging
import re
from collections.abc import Collection, Iterable, Sequence

from agent.mesh.admission.access_file import AccessFile
from agent.protocol.lists.contacts import CONTACTS
from agent.protocol.lists.listing import Query
from agent.protocol.lists.operators import OPERATORS, ListedOperator
from agent.protocol.lists.secrets import SECRETS
from agent.protocol.lists.specs import SPECS
from discovery.errors import QuarterdeckError
from tui.client import attach
from tui.client.client import Client
from tui.client.dial.stored_access import access_home
from tui.client.meshes.mesh_config import read_mesh_config
from tui.exit_codes import USAGE, Fail
from tui.ops.scope import Scope

logger = logging.getLogger(__name__)

FINGERPRINT = re.compile(r"SHA256:[A-Za-z0-9+/]{43}")
BEFORE_ALL_RECORDS = [0, 0, "0" * 16, 0]


def find_key(
    keys: Sequence[ListedOperator], text: str, command: str, *, may_be_revoked: bool = False
) -> ListedOperator:
    """Returns the key with this fingerprint or name. Raises Fail for an unknown or ambiguous name.

    An unlisted fingerprint is allowed, because an offline host may accept that key. With `may_be_revoked`, a name
    is ambiguous if a revoked key had it too.
    """
    # Any host can list any key under any name, so its rows count only for the keys and names that the mesh lacks.
    mesh_keys = {key.fingerprint for key in keys if key.node is None}
    matches = [key for key in keys if text in (key.fingerprint, key.comment)]
    matches = [key for key in matches if key.node is None or key.fingerprint not in mesh_keys]
    if not matches and FINGERPRINT.fullmatch(text):
        return ListedOperator(fingerprint=text)
    if not matches:
        known_names = ", ".join(sorted({str(key.comment) for key in keys if not key.revoked}))
        raise Fail(USAGE, f"{command}: {text}: no such key in the mesh; known keys: {known_names or 'none'}")
    # A name can be used again after its first key was revoked.
    candidates = matches if may_be_revoked else [key for key in matches if not key.revoked] or matches
    candidates = [key for key in candidates if key.node is None] or candidates
    fingerprints = list(dict.fromkeys(key.fingerprint for key in candidates))
    if len(fingerprints) > 1:
        revoked = {key.fingerprint for key in candidates if key.revoked}
        listed = ", ".join(f"{key} (revoked)" if key in revoked else key for key in fingerprints)
        raise Fail(USAGE, f"{command}: {text}: several keys have that name; use a fingerprint: {listed}")
    return candidates[0]


def granted_keys(
    keys: Iterable[ListedOperator], granters: Collection[str], trusted: Collection[str] = ()
) -> list[ListedOperator]:
    """Returns the mesh's operators that got a role from one of `granters`, directly or through other keys.

    The result includes revoked keys. The search stops at `trusted` keys.
    """
    mesh_keys = [key for key in keys if key.node is None]
    reached = set(granters)
    granted: list[ListedOperator] = []
    while True:
        next_level = [
            key
            for key in mesh_keys
            if key.fingerprint not in reached
            and key.fingerprint not in trusted
            and not reached.isdisjoint(key.granted_by or ())
        ]
        if not next_level:
            return granted
        granted += next_level
        reached.update(key.fingerprint for key in next_level)


def key_label(key: ListedOperator) -> str:
    has_name = key.comment not in (None, key.fingerprint)
    return f"{key.comment} ({key.fingerprint})" if has_name else key.fingerprint


def revocation_fields(key: ListedOperator, *, from_now: bool = False) -> dict[str, object]:
    """Returns the arguments of `revoke_operator`.

    Unless `from_now` is set, the revocation also voids commands that the key has signed but that haven't arrived yet.
    """
    # The list has the position of the last command only for the mesh's operators.
    is_mesh_operator = key.node is None and key.role is not None
    last = None
    if is_mesh_operator and not from_now:
        last = key.last or BEFORE_ALL_RECORDS
    return {"fingerprint": key.fingerprint, "last": last}


async def items_created_by(client: Client, fingerprint: str) -> dict[str, list[str]]:
    """Returns the names of the contacts, secrets and patch windows that a key created, by kind.

    These stay active after the key is revoked.
    """
    contacts = (await client.fetch(CONTACTS)).rows
    secrets = (await client.fetch(SECRETS)).rows
    created = {
        CONTACTS.name: [contact.name for contact in contacts if fingerprint in contact.keys],
        SECRETS.name: [secret.name for secret in secrets if fingerprint in secret.keys],
    }
    specs = (await client.fetch(SPECS)).rows
    windows = [name for spec in specs if spec.fingerprint == fingerprint for name in spec.windows]
    return created | ({"patch": windows} if windows else {})


async def access_in_other_meshes(
    scope: Scope, mesh: str, fingerprints: Collection[str]
) -> list[tuple[str, str, str]]:
    """Returns (fingerprint, mesh, description) for each role that these keys have in this machine's other meshes.

    A mesh that can't be queried is reported as possible access.
    """
    if attach.ssh_session_client is not None:
        return []
    access = []
    for other in sorted({*read_mesh_config(scope.home).names, *scope.home.meshes()} - {mesh}):
        unrevoked = sorted(fingerprints)
        try:
            cuts = AccessFile(access_home(scope.home, other), other).read().state.cuts
            unrevoked = [key for key in unrevoked if key not in cuts]
            if not unrevoked:
                continue
            async with await attach.attach(scope.home, None, other, scope.operator_key) as client:
                keys = (await client.fetch(OPERATORS, Query(mesh=other))).rows
        except QuarterdeckError as error:
            logger.debug("listing the operators of mesh %s failed: %s", other, error)
            access += [(key, other, "may still have a role") for key in unrevoked]
            continue
        for key in keys:
            if key.fingerprint in unrevoked and not key.revoked:
                access.append((key.fingerprint, other, f"still has the role {key.role}"))
    return access
