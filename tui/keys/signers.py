"""Finds the operator's key in a file, an ssh-agent or a hardware token, and signs ops with it.

The order is: the named key, the home's operator key, the keys of a running ssh-agent, `~/.ssh/id_ed25519`. Of several
keys in an ssh-agent, the one that the target knows signs (`choose_signer`). A private key never leaves this process, and a
key of an ssh-agent never enters it.
"""

from __future__ import annotations

from collections.abc import Iterable

from agent.core.api.operations import KNOWN_KEYS, Challenge, KeyRoles, KnownKeysRequest
from agent.process.event_log import wall_ms
from discovery.rpc import Method, Request, Response
from discovery.wording import install_advice

import discovery.links  # noqa: F401  # isort: skip  (imports asyncssh as it must be, without its warnings)

import asyncio
import contextlib
import os
import shlex
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import asyncssh
import asyncssh.sk

from agent.core.ops.message import LIFETIME_MAX_MS, NAMESPACE, ROLES, VERBS, build_op, new_ulid, role_suffices
from agent.process.home import Home
from agent.process.system.textfiles import decode_text
from discovery import sshkey, sshsig
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.links import TOUCH_NOTICE_AFTER_S, agent_keys, key_line, paused_timeout, wait_for_touch
from tui.keys.key_files import load, read_public

RSA_ALGORITHM = b"rsa-sha2-512"
DEFAULT_KEY = Path("~/.ssh/id_ed25519")
NO_TOKENS = (
    f"is on a hardware token, which needs another library; {install_advice('fido2')}, "
    "or add the key to an ssh-agent"
)


class Signer(Protocol):
    """Signs the bytes of an op. `fingerprint` (`SHA256:…`) and `label` identify the key."""

    fingerprint: str
    label: str

    async def sign(self, message: bytes, namespace: str) -> str: ...


class SignedOp(NamedTuple):
    """A signed op, ready to send. `skew_ms`: how far its target's clock is ahead of ours."""

    op_id: str
    message: bytes
    signature: str
    challenge: Challenge
    skew_ms: int


class Asked(Protocol):
    async def ask(self, method: Method[Request, Response], request: Request, /) -> Response: ...


class Challenger(Protocol):
    async def challenge(self, target: str) -> Challenge: ...


Fields = Mapping[str, object]
"""Arguments of an op, by name."""
OpFields = Fields | Callable[[Challenge], Fields]
"""The same, or a function that returns them for the version of the target."""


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
    """Signs an op for the node with this id, dated by the node's clock. Its id has the time of our own clock. `limit` is
    paused while somebody has to touch the key. `id_bytes` replaces the random part of the id."""
    on_stage("asking")
    asked = time.monotonic()
    challenge = await client.challenge(target)
    now_ms, own_ms = challenge["wall_ms"] + round((time.monotonic() - asked) * 500), wall_ms()
    op_id = new_ulid(own_ms, id_bytes or os.urandom(10))
    message = build_op(
        verb,
        mesh=challenge.get("mesh", ""),
        target=target,
        op_id=op_id,
        nonce=challenge["nonce"],
        now_ms=now_ms,
        lifetime_ms=LIFETIME_MAX_MS,
        fields=fields(challenge) if callable(fields) else fields,
    )
    on_stage("signing")
    loop = asyncio.get_running_loop()
    notice = loop.call_later(TOUCH_NOTICE_AFTER_S, on_stage, "waiting for a touch of the key")
    try:
        with contextlib.nullcontext() if limit is None else paused_timeout(limit):
            return SignedOp(op_id, message, await signer.sign(message, NAMESPACE), challenge, now_ms - own_ms)
    finally:
        notice.cancel()


class KeySigner:
    """Signs with an asyncssh key pair, from a file or an ssh-agent. `others` are further keys of that ssh-agent, which
    a target may know instead."""

    def __init__(self, pair: Any, label: str, others: Sequence[KeySigner] = ()) -> None:
        self._pair = pair
        self.label = label
        self.others = tuple(others)
        self.fingerprint = sshkey.fingerprint(pair.public_data)
        self.on_person: Callable[[str], None] = ask_person
        """Called when the key waits for a touch."""

    @property
    def line(self) -> str:
        """Returns the public key or certificate in OpenSSH form."""
        return key_line(self._pair.public_data)

    async def sign(self, message: bytes, namespace: str) -> str:
        """Returns the armored SSHSIG signature of `message`. Refused `signing` when the ssh-agent or the hardware
        refuses."""
        pair = self._pair
        if pair.algorithm == b"ssh-rsa" or pair.algorithm.startswith(b"rsa-"):
            pair.set_sig_algorithm(RSA_ALGORITHM)
        _check_token(pair, self.label)
        try:
            signing = self._signature(sshsig.signed_data(message, namespace))
            signature = await wait_for_touch(signing, self.label, self.on_person)
        except (OSError, ValueError, asyncssh.Error) as error:
            raise Refused(
                "signing", f"{self.label}: signing failed: {str(error) or 'it was not touched'}"
            ) from error
        return sshsig.armor(pair.public_data, namespace, signature)

    async def _signature(self, data: bytes) -> bytes:
        """Returns the SSH signature blob of `data`. Signs in a thread, as hardware waits for a touch."""
        if hasattr(self._pair, "sign_async"):
            return bytes(await self._pair.sign_async(data))
        return bytes(await asyncio.to_thread(self._pair.sign, data))


async def choose_signer(signer: Any, client: Asked, target: str, verb: str) -> Any:
    """Returns the signer whose key may do `verb` at the node `target`. Prefers a key that the whole mesh knows, then
    one that only this host knows, then one that may at least observe. An agent of 0.1.0 can't be asked; there the
    mesh's list of operators decides."""
    choices = [signer, *getattr(signer, "others", ())]
    if len(choices) == 1:
        return signer
    try:
        response = await client.ask(
            KNOWN_KEYS, KnownKeysRequest(target=target, keys=[s.line for s in choices])
        )
        rows = response.get("known")
    except QuarterdeckError:
        rows = await _by_roster(client, choices)
    needed = VERBS[verb].role
    if not isinstance(rows, list):
        return signer
    known = [(choice, row) for choice, row in zip(choices, rows, strict=False) if isinstance(row, dict)]
    mesh_roles = [(choice, row.get("mesh")) for choice, row in known]
    host_roles = [(choice, row.get("role")) for choice, row in known]
    for least in (needed, "observe"):
        for choice, role in mesh_roles + host_roles:
            if role_suffices(role, least):
                return choice
    return signer


async def allowed_roles(signer: Any, client: Asked, target: str) -> tuple[str, str] | None:
    """Returns the roles of the best of an operator's keys: at the node `target`, and in its whole mesh; empty for
    none. None if the agent is too old to be asked."""
    lines = [choice.line for choice in (signer, *getattr(signer, "others", ()))]
    response = await client.ask(KNOWN_KEYS, KnownKeysRequest(target=target, keys=lines))
    rows = [row for row in response.get("known") or () if isinstance(row, dict)]
    if len(rows) != len(lines):
        return None
    return _highest_role(row.get("role") for row in rows), _highest_role(row.get("mesh") for row in rows)


def _highest_role(roles: Iterable[str | None]) -> str:
    return max((role for role in roles if role and role in ROLES), key=ROLES.index, default="")


async def _by_roster(client: Asked, choices: Sequence[KeySigner]) -> list[KeyRoles]:
    from agent.core.api.lists import Query
    from agent.core.lists.operators import OPERATORS

    try:
        response = await client.ask(OPERATORS.method, Query())
        rows = [row for row in response.get("operators") or [] if isinstance(row, dict)]
    except QuarterdeckError:
        rows = []
    roles = {operator.fingerprint: operator.role for operator in OPERATORS.typed_rows(rows)}
    return [KeyRoles(role=None, mesh=roles.get(choice.fingerprint)) for choice in choices]


def grant_command(line: str) -> str:
    """Returns the command with which an admin gives this public key access to the mesh."""
    from agent.mesh.admission.bootstrap import key_comment

    words = line if len(line.split()) > 2 else f"{line} {key_comment()}"
    return f"qd operators grant {shlex.quote(words)} --role operate"


def authorize_key(signer: Any) -> str:
    """Returns a hint for an operator whose key nobody knows; empty where this key alone can't be granted access."""
    line = str(getattr(signer, "line", ""))
    if not line or "-cert-" in line:
        return ""
    return f"ask an admin of the mesh to run: {grant_command(line)}"


async def find_signer(home: Home, operator_key: Path | None) -> Signer:
    """Returns the signer for ops of this home. Refused `no_key` when no key is found."""
    found = [KeySigner(pair, label) for pair, label in await _pairs(home, operator_key)]
    if not found:
        raise _no_key(home)
    found[0].others = tuple(found[1:])
    return found[0]


async def login_keys(home: Home, operator_key: Path | None) -> list[Any]:
    """Returns the keys for an operator's login, in the order to try them. Refused `no_key` when there is none."""
    found = await _pairs(home, operator_key, every=True)
    if not found:
        raise _no_key(home)
    if len(found) == 1:
        _check_token(*found[0])
    return [pair for pair, _ in found]


def _no_key(home: Home) -> Refused:
    return Refused(
        "no_key",
        f"operator key: none found; if you lost {home.operator_key_file}, restore it from a backup. Otherwise "
        "create one with `ssh-keygen -t ed25519`, or specify one with --operator-key",
    )


async def _pairs(home: Home, operator_key: Path | None, every: bool = False) -> list[tuple[Any, str]]:
    """Returns (key pair, label) of each key found, best first; a named key is the only one."""
    if operator_key is not None:
        return [await _named(operator_key)]
    found: list[tuple[Any, str]] = []
    if home.operator_key_file.exists():
        found.append((load(home.operator_key_file), str(home.operator_key_file)))
    if every or not found:
        found += await _agent_pairs(home)
    default = DEFAULT_KEY.expanduser()
    if not found and default.exists():
        found.append((load(default), str(default)))
    return found


async def _named(path: Path) -> tuple[Any, str]:
    """Returns the key that a file names. A public key or a certificate selects a key of the ssh-agent, as with
    ssh-keygen; so does the public key beside a private one that is missing or locked."""
    public = read_public(path)
    if public is not None:
        for key in await agent_keys():
            if key.public_data in (public.blob, public.key_blob):
                if public.certificate is not None and key.public_data != public.blob:
                    key.set_certificate(public.certificate)
                return key, f"ssh-agent: {key.get_comment()}"
    if public is None or public.private is not None:
        private = path if public is None else public.private
        assert private is not None
        return load(private), str(private)
    raise LocalError(
        f"operator key {path}: a public key, and your ssh-agent doesn't have its private key; add that with ssh-add"
    )


async def _agent_pairs(home: Home) -> list[tuple[Any, str]]:
    """Returns the keys of the ssh-agent, first those that this home's authorized_operators lists."""
    try:
        listed = decode_text(home.operators_file.read_bytes(), "replace").split()
    except OSError:
        listed = []
    pairs = [(key, f"ssh-agent: {key.get_comment()}") for key in await agent_keys()]
    return sorted(pairs, key=lambda pair: key_line(pair[0].public_data).split()[1] not in listed)


def _check_token(pair: Any, label: str) -> None:
    """Refused for the file of a hardware key where the library to use the hardware is missing."""
    on_token = pair.algorithm.startswith(b"sk-") and not hasattr(pair, "sign_async")
    if on_token and not asyncssh.sk.sk_available:
        raise Refused("signing", f"{label}: {NO_TOKENS}")


def ask_person(what: str) -> None:
    """Prints on stderr which key waits for a touch."""
    print(f"{what}: touch the key, or type its PIN", file=sys.stderr)
