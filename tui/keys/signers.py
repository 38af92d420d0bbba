"""Finds the operator's key in a file, an ssh-agent or a hardware token, and signs operations with it.

The search order is `--operator-key`, the home's operator key, the keys of a running ssh-agent, and `~/.ssh/id_ed25519`.
If the ssh-agent has several keys, `choose_signer` picks one that the target accepts. Private keys never leave this
process, and an ssh-agent's private keys never enter it.
"""

import discovery.links  # noqa: F401  # isort: skip  (imports asyncssh through asyncssh_import)

import asyncio
import contextlib
import logging
import os
import shlex
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import asyncssh
import asyncssh.sk

from agent.protocol.api.operations import KNOWN_KEYS, Challenge, KnownKeysRequest
from agent.protocol.ops.message import (
    LIFETIME_MAX_MS,
    NAMESPACE,
    ROLES,
    VERBS,
    build_op,
    new_ulid,
    role_suffices,
)
from agent.system.home import Home
from agent.system.runtime.event_log import wall_ms
from discovery import sshkey, sshsig
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.links import (
    TOUCH_NOTICE_AFTER_S,
    agent_keys,
    key_line,
    paused_timeout,
    signing_pair,
    wait_for_touch,
)
from discovery.links.ssh_channel import sign_with
from discovery.rpc import Method
from discovery.wording import install_advice
from tui.keys.key_files import load_key_pair, read_public, without_prompts
lazy from agent.mesh.admission.bootstrap import key_comment

logger = logging.getLogger(__name__)

DEFAULT_KEY = Path("~/.ssh/id_ed25519")
FIDO2_MISSING = (
    f"is on a hardware token, which needs another library; {install_advice('fido2')}, "
    "or add the key to an ssh-agent"
)


class Signer(Protocol):
    """Signs operations with an operator's key. `fingerprint` (`SHA256:…`) and `label` identify the key."""

    fingerprint: str
    label: str

    async def sign(self, message: bytes, namespace: str) -> str: ...


class SignedOp(NamedTuple):
    """A signed operation, ready to send. `skew_ms` is how far the target's clock is ahead of the local clock."""

    op_id: str
    message: bytes
    signature: str
    challenge: Challenge
    skew_ms: int


class RequestClient(Protocol):
    async def ask[Request, Response](
        self, method: Method[Request, Response], request: Request, /
    ) -> Response: ...


class Challenger(Protocol):
    async def challenge(self, target: str) -> Challenge: ...


type Fields = Mapping[str, object]
"""Arguments of an op, by name."""
type OpFields = Fields | Callable[[Challenge], Fields]
"""An operation's arguments, or a function that builds them from the target's challenge."""


async def sign_op(
    client: Challenger,
    signer: Signer,
    verb: str,
    target: str,
    fields: OpFields,
    *,
    limit: asyncio.Timeout | None = None,
    on_stage: Callable[[str], None] = lambda stage: None,
    id_bytes: bytes | None = None,
) -> SignedOp:
    """Requests a challenge from the node with the id `target`, and signs an operation for that node.

    The operation's timestamp uses the node's clock, while its id uses the local clock. The timeout `limit` is paused
    during signing, which may wait for a touch of a hardware key. `id_bytes` replaces the random part of the id.
    Raises Refused `in_update` if the node is updating.
    """
    on_stage("asking")
    requested_at = time.monotonic()
    challenge = await client.challenge(target)
    if challenge.get("updating") and verb != "kill":  # The agent may exit before it responds.
        raise Refused("in_update", "the node is updating; try again when it is back")
    half_round_trip_ms = round((time.monotonic() - requested_at) * 500)
    target_ms = challenge["wall_ms"] + half_round_trip_ms
    local_ms = wall_ms()
    op_id = new_ulid(local_ms, id_bytes or os.urandom(10))
    message = build_op(
        verb,
        mesh=challenge.get("mesh", ""),
        target=target,
        op_id=op_id,
        nonce=challenge["nonce"],
        now_ms=target_ms,
        lifetime_ms=LIFETIME_MAX_MS,
        fields=fields(challenge) if callable(fields) else fields,
    )
    on_stage("signing")
    loop = asyncio.get_running_loop()
    notice = loop.call_later(TOUCH_NOTICE_AFTER_S, on_stage, "waiting for a touch of the key")
    try:
        with contextlib.nullcontext() if limit is None else paused_timeout(limit):
            signature = await signer.sign(message, NAMESPACE)
    finally:
        notice.cancel()
    return SignedOp(op_id, message, signature, challenge, skew_ms=target_ms - local_ms)


class KeySigner:
    """Signs with an asyncssh key pair from a file or an ssh-agent.

    `others` are the ssh-agent's remaining keys, which a target may accept instead.
    """

    def __init__(self, pair: Any, label: str, others: Sequence[KeySigner] = ()) -> None:
        self._pair: Any = signing_pair(pair)
        self.label = label
        self.others = tuple(others)
        self.fingerprint = sshkey.fingerprint(pair.public_data)
        self.on_touch_needed: Callable[[str], None] = prompt_for_touch
        """Called when the key waits for a touch."""

    @property
    def line(self) -> str:
        """Returns the public key or certificate in OpenSSH form."""
        return key_line(self._pair.public_data)

    async def sign(self, message: bytes, namespace: str) -> str:
        """Returns the armored SSHSIG signature of `message`.

        Raises Refused `signing` if the ssh-agent or the hardware token fails to sign.
        """
        pair = self._pair
        _require_token_support(pair, self.label)
        try:
            signing = sign_with(pair, sshsig.signed_data(message, namespace))
            signature = await wait_for_touch(signing, self.label, self.on_touch_needed)
        except (OSError, ValueError, asyncssh.Error) as error:
            reason = str(error) or "it was not touched"
            raise Refused("signing", f"{self.label}: signing failed: {reason}") from error
        return sshsig.armor(pair.public_data, namespace, signature)


async def choose_signer(signer: Any, client: RequestClient, target: str, verb: str) -> Any:
    """Returns the signer, among `signer` and its `others`, whose key is authorized for `verb` on the node `target`.

    Prefers a key that is authorized in the whole mesh, then one that is authorized only on that host, then one with at
    least the role `observe`. Falls back to `signer`.
    """
    choices = [signer, *getattr(signer, "others", ())]
    if len(choices) == 1:
        return signer
    request = KnownKeysRequest(target=target, keys=[choice.line for choice in choices])
    try:
        rows = (await client.ask(KNOWN_KEYS, request)).get("known")
    except QuarterdeckError:
        logger.debug("can't query the key roles on %s; using the default key", target)
        return signer
    if not isinstance(rows, list):
        return signer
    key_roles = [(choice, row) for choice, row in zip(choices, rows, strict=False) if isinstance(row, dict)]
    mesh_roles = [(choice, row.get("mesh")) for choice, row in key_roles]
    host_roles = [(choice, row.get("role")) for choice, row in key_roles]
    for minimum_role in (VERBS[verb].role, "observe"):
        for choice, role in mesh_roles + host_roles:
            if role_suffices(role, minimum_role):
                logger.debug("signing with %s, which has the role %s", choice.fingerprint, role)
                return choice
    return signer


async def allowed_roles(signer: Any, client: RequestClient, target: str) -> tuple[str, str] | None:
    """Returns (host role, mesh role): the highest roles of the operator's keys on `target` and in its whole mesh.

    An empty string means no role. Returns None if the response lacks one of the keys.
    """
    lines = [choice.line for choice in (signer, *getattr(signer, "others", ()))]
    response = await client.ask(KNOWN_KEYS, KnownKeysRequest(target=target, keys=lines))
    rows = [row for row in response.get("known") or () if isinstance(row, dict)]
    if len(rows) != len(lines):
        return None
    return _highest_role(row.get("role") for row in rows), _highest_role(row.get("mesh") for row in rows)


def _highest_role(roles: Iterable[str | None]) -> str:
    return max((role for role in roles if role and role in ROLES), key=ROLES.index, default="")


def grant_command(line: str) -> str:
    """Returns the command with which an admin gives this public key access to the mesh."""
    has_comment = len(line.split()) > 2
    key_text = line if has_comment else f"{line} {key_comment()}"
    return f"qd operators grant {shlex.quote(key_text)} --role operate"


def grant_hint(signer: Any) -> str:
    """Returns advice on getting an unknown key authorized. Empty for a certificate, or if the signer has no public key."""
    line = str(getattr(signer, "line", ""))
    if not line or "-cert-" in line:
        return ""
    return f"ask an admin of the mesh to run: {grant_command(line)}"


async def find_signer(home: Home, operator_key: Path | None) -> Signer:
    """Returns a signer for the operator's preferred key. Raises Refused `no_key` if no key is found."""
    signers = [KeySigner(pair, label) for pair, label in await _find_key_pairs(home, operator_key)]
    if not signers:
        raise _no_key_error(home)
    signers[0].others = tuple(signers[1:])
    return signers[0]


async def login_keys(home: Home, operator_key: Path | None) -> list[Any]:
    """Returns the key pairs to try for a login, in order. Raises Refused `no_key` if there are none."""
    key_pairs = await _find_key_pairs(home, operator_key, always_use_agent=True)
    if not key_pairs:
        raise _no_key_error(home)
    if len(key_pairs) == 1:
        _require_token_support(*key_pairs[0])
    return [pair for pair, _ in key_pairs]


async def login_signers(home: Home, operator_key: Path | None) -> list[KeySigner]:
    """Returns a signer for each key that a login would try."""
    key_pairs = await _find_key_pairs(home, operator_key, always_use_agent=True)
    return [KeySigner(pair, label) for pair, label in key_pairs]


async def unattended_signers(home: Home, operator_key: Path | None) -> list[KeySigner]:
    """Returns signers for the operator's preferred keys, omitting hardware tokens, which need a touch.

    Raises LocalError if a key needs a passphrase.
    """
    with without_prompts():
        key_pairs = await _find_key_pairs(home, operator_key)
    return [KeySigner(pair, label) for pair, label in key_pairs if not pair.algorithm.startswith(b"sk-")]


def _no_key_error(home: Home) -> Refused:
    return Refused(
        "no_key",
        f"operator key: none found; if you lost {home.operator_key_file}, restore it from a backup. Otherwise "
        "create one with `ssh-keygen -t ed25519`, or specify one with --operator-key",
    )


async def _find_key_pairs(
    home: Home, operator_key: Path | None, always_use_agent: bool = False
) -> list[tuple[Any, str]]:
    """Returns (key pair, label) for each available key, in search order. If `operator_key` is set, returns only that key.

    With `always_use_agent`, the ssh-agent's keys are included even if the home has an operator key.
    """
    if operator_key is not None:
        return [await _load_explicit_key(operator_key)]
    key_pairs: list[tuple[Any, str]] = []
    if home.operator_key_file.exists():
        key_pairs.append((load_key_pair(home.operator_key_file), str(home.operator_key_file)))
    if always_use_agent or not key_pairs:
        key_pairs += await _agent_pairs(home)
    default = DEFAULT_KEY.expanduser()
    if not key_pairs and default.exists():
        key_pairs.append((load_key_pair(default), str(default)))
    return key_pairs


async def _load_explicit_key(path: Path) -> tuple[Any, str]:
    """Returns (key pair, label) for the file given with `--operator-key`.

    As with ssh-keygen, a public key or certificate selects the matching key of the ssh-agent. So does a missing or
    encrypted private key that has a `.pub` file.
    """
    public = read_public(path)
    if public is None:
        return load_key_pair(path), str(path)
    for key in await agent_keys():
        if key.public_data in (public.blob, public.key_blob):
            if public.certificate is not None and key.public_data != public.blob:
                key.set_certificate(public.certificate)
            return key, f"ssh-agent: {key.get_comment()}"
    if public.private is not None:
        return load_key_pair(public.private), str(public.private)
    raise LocalError(
        f"operator key {path}: a public key, and your ssh-agent doesn't have its private key; add that with ssh-add"
    )


async def _agent_pairs(home: Home) -> list[tuple[Any, str]]:
    """Returns (key pair, label) for each key of the ssh-agent. Keys in the home's `authorized_operators` come first."""
    try:
        listed = home.operators_file.read_text("utf-8-sig", "replace").split()
    except OSError:
        listed = []
    pairs = [(key, f"ssh-agent: {key.get_comment()}") for key in await agent_keys()]
    return sorted(pairs, key=lambda pair: key_line(pair[0].public_data).split()[1] not in listed)


def _require_token_support(pair: Any, label: str) -> None:
    """Raises Refused `signing` if the key is on a hardware token and the FIDO2 library is not installed."""
    on_token = pair.algorithm.startswith(b"sk-") and not hasattr(pair, "sign_async")
    if on_token and not asyncssh.sk.sk_available:
        raise Refused("signing", f"{label}: {FIDO2_MISSING}")


def prompt_for_touch(label: str) -> None:
    """Prompts the user on stderr to touch a hardware key or enter its PIN."""
    print(f"{label}: touch the key, or type its PIN", file=sys.stderr)
