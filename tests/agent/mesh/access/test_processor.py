"""An op is judged by its first fault, whether a stand-in signed it or ssh-keygen."""

import asyncio
import hashlib
import subprocess
from pathlib import Path
from typing import Any

import pytest

from agent.chain import OpEntry
from agent.mesh.access.authorization import AuthorizationContext, authorize
from agent.mesh.access.processor import OpProcessor
from agent.protocol.ops.message import NAMESPACE, build_op, new_ulid
from agent.protocol.ops.operator_lines import parse_operators
from agent.protocol.ops.operators_file import match_operator as judge_key
from discovery.errors import Refused
from discovery.lifecycle import State
from tests.agent.mesh.access.op_fixtures import (
    ADMIN,
    EXPIRED,
    FILE,
    NEAR,
    NOW,
    OBSERVER,
    OPERATOR,
    STRANGER,
    TARGET,
    Carrier,
    Desk,
    Signer,
)
from tests.agent.mesh.access.op_fixtures import desk as desk
from tests.agent.protocol.ops.operator_keys import SK_KEY
from tests.needs import needs

GOOD: dict[str, Any] = {
    "mesh": "alpha",
    "target": TARGET,
    "op_id": new_ulid(NOW, b"0123456789"),
    "nonce": "ab" * 16,
    "now_ms": NOW,
}


def context(**changes: Any) -> AuthorizationContext:
    class Authority:
        def authorize_key(self, key: Any, peer_addr: Any, now_ms: int) -> Any:
            return judge_key(parse_operators(FILE)[0], key, peer_addr, now_ms)

        def name_of(self, blob: bytes) -> None:
            return None

    fields: dict[str, Any] = {
        "mesh": "alpha",
        "target": TARGET,
        "authority": Authority(),
        "recorded": lambda op_id: None,
        "is_nonce_valid": lambda nonce: nonce == GOOD["nonce"],
        "state": State.ALIVE,
    }
    return AuthorizationContext(**(fields | changes))


def outcome(
    verb: str = "kill",
    line: str = OPERATOR,
    *,
    message: bytes | None = None,
    peer_addr: str | None = "192.168.1.1",
    now_ms: int = NOW,
    ctx: AuthorizationContext | None = None,
    flags: int | None = None,
    **changes: Any,
) -> str:
    message = build_op(verb, **(GOOD | changes)) if message is None else message
    try:
        judged = authorize(
            message, Signer(line, flags), peer_addr=peer_addr, now_ms=now_ms, context=ctx or context()
        )
    except Refused as error:
        assert error.sentence
        return error.code
    return "recorded" if judged.recorded else "passes"


def entry(content: bytes) -> OpEntry:
    return OpEntry(GOOD["op_id"], content, "kill", TARGET, "ops1", NOW, None, None)


FITTING = hashlib.sha256(build_op("kill", **GOOD)).digest()


@pytest.mark.parametrize(
    ("case", "code"),
    [
        ({}, "passes"),
        ({"verb": "drain"}, "passes"),
        ({"verb": "drop_replicas", "line": ADMIN, "chains": ["x"]}, "passes"),
        ({"line": STRANGER}, "unknown_key"),
        ({"line": EXPIRED}, "key_expired"),
        ({"line": NEAR}, "from_address"),
        ({"line": NEAR, "peer_addr": None}, "from_address"),
        ({"line": NEAR, "peer_addr": "10.4.4.4"}, "passes"),
        ({"line": OBSERVER}, "role"),
        ({"verb": "drop_replicas", "chains": ["x"]}, "role"),
        ({"message": b"{}"}, "malformed"),
        ({"message": b"{}", "line": STRANGER}, "unknown_key"),
        ({"message": build_op("kill", **GOOD).replace(b'"v":1', b'"v":7')}, "version"),
        ({"message": build_op("kill", **GOOD).replace(b"shutdown", b"explode_")}, "unknown_op"),
        ({"message": build_op("resume", **GOOD).replace(b'"alive"', b'"dead"')}, "bad_state"),
        ({"message": b"x" * 20_000}, "too_large"),
        ({"mesh": "beta"}, "wrong_mesh"),
        ({"target": "0" * 16}, "wrong_target"),
        ({"nonce": "cd" * 16}, "unknown_nonce"),
        ({"now_ms": NOW, "ctx_now": NOW + 60_000}, "expired"),
        ({"ctx_now": NOW + 59_999}, "passes"),
        ({"ctx_now": NOW - 5_000}, "passes"),
        ({"ctx_now": NOW - 5_001}, "not_yet"),
        ({"lifetime_ms": 120_000}, "passes"),
        (
            {
                "message": build_op("kill", **GOOD).replace(
                    str(NOW + 60_000).encode(), str(NOW + 120_001).encode()
                )
            },
            "too_long_lived",
        ),
        (
            {
                "message": build_op("kill", **GOOD).replace(
                    str(NOW + 60_000).encode(), str(NOW - 60_000).encode()
                )
            },
            "expired",
        ),
        ({"ctx": {"recorded": lambda _: entry(b"x" * 32)}}, "op_id_reused"),
        ({"ctx": {"recorded": lambda _: entry(FITTING)}}, "recorded"),
        ({"ctx": {"recorded": lambda _: entry(FITTING)}, "ctx_now": NOW + 10**9}, "recorded"),
        ({"ctx": {"recorded": lambda _: entry(FITTING), "is_nonce_valid": lambda _: False}}, "recorded"),
        ({"ctx": {"recorded": lambda _: entry(FITTING)}, "line": OBSERVER}, "role"),
        ({"ctx": {"state": State.UPDATING}, "verb": "drain"}, "in_update"),
        ({"ctx": {"state": State.UPDATING}, "verb": "update"}, "in_update"),
        ({"ctx": {"state": State.UPDATING}}, "passes"),
        ({"ctx": {"state": State.LEAVING}, "verb": "drain"}, "leaving"),
        ({"ctx": {"state": State.LEAVING}}, "passes"),
    ],
)
def test_op_is_judged_by_its_first_fault(case: dict[str, Any], code: str) -> None:
    case = dict(case)
    ctx = context(**case.pop("ctx", {}))
    now_ms = case.pop("ctx_now", NOW)
    case.pop("now_ms", None)
    got = outcome(case.pop("verb", "kill"), case.pop("line", OPERATOR), ctx=ctx, now_ms=now_ms, **case)
    assert got == code


def test_hardware_key_without_a_touch_is_refused() -> None:
    sk = "sk-ssh-ed25519@openssh.com AAAAGnNrLXNzaC1lZDI1NTE5QG9wZW5zc2guY29tAAAAIO"
    assert SK_KEY.startswith(sk[:40])

    class Authority:
        def authorize_key(self, key: Any, peer_addr: Any, now_ms: int) -> Any:
            return judge_key(
                parse_operators(f'environment="QD_ROLE=operate" {SK_KEY}')[0], key, peer_addr, now_ms
            )

        def name_of(self, blob: bytes) -> None:
            return None

    ctx = context(authority=Authority())
    assert outcome(line=SK_KEY, ctx=ctx, flags=1) == "passes"
    assert outcome(line=SK_KEY, ctx=ctx, flags=0) == "not_touched"
    assert outcome(line=SK_KEY, ctx=ctx) == "not_touched"


@needs("ssh-keygen")
@pytest.mark.parametrize(
    ("namespace", "certified", "alter", "outcome"),
    [
        (NAMESPACE, False, False, "done"),
        (NAMESPACE, True, False, "done"),
        ("file", False, False, "wrong_namespace"),
        (NAMESPACE, False, True, "bad_signature"),
        (NAMESPACE, True, True, "bad_signature"),
    ],
)
def test_op_signed_by_ssh_keygen_is_judged_as_it_should(
    tmp_path: Path, namespace: str, certified: bool, alter: bool, outcome: str
) -> None:
    def keygen(*args: object) -> None:
        subprocess.run(
            ["ssh-keygen", "-q", *map(str, args)], check=True, capture_output=True, stdin=subprocess.DEVNULL
        )

    key = tmp_path / "operator"
    keygen("-t", "ed25519", "-N", "", "-f", key)
    options, pub, signs = 'environment="QD_ROLE=operate"', key.with_suffix(".pub"), key
    if certified:
        keygen("-t", "ed25519", "-N", "", "-f", tmp_path / "ca")
        keygen("-s", tmp_path / "ca", "-I", "ops1", "-n", "op", "-V", "-1h:+1h", pub)
        options, pub, signs = f"cert-authority,{options}", tmp_path / "ca.pub", tmp_path / "operator-cert.pub"
    desk = Desk(tmp_path)
    (tmp_path / "authorized_operators").write_text(f"{options} {pub.read_text()}")
    control = OpProcessor(desk.context, desk.operators, desk.node)
    given_ = control.challenge()
    message = desk.op("kill", nonce=given_["nonce"], now_ms=given_["wall_ms"])
    file = tmp_path / "op.json"
    file.write_bytes(message)
    keygen("-Y", "sign", "-f", signs, "-n", namespace, file)
    sent = message.replace(b"alpha", b"alphb") if alter else message
    answer = asyncio.run(control.submit(sent, Path(f"{file}.sig").read_text(), Carrier()))
    assert (answer["code"] or answer["result"]) == outcome
    desk.journal.close()


@pytest.mark.parametrize(
    ("max_role", "verb", "fields", "code"),
    [
        ("observe", "drain", {}, "max_role"),
        ("observe", "append", {"chain": "log", "sha256": "0" * 64}, "max_role"),
        ("observe", "invite", {"ttl_ms": 1000}, "passes"),
        ("observe", "rotate_key", {}, "passes"),
        ("operate", "drain", {}, "passes"),
        ("operate", "run", {"argv": ["uptime"]}, "max_role"),
    ],
)
def test_max_role_limits_an_admins_ops_on_the_host_but_not_on_the_mesh(max_role, verb, fields, code) -> None:
    assert outcome(verb, ADMIN, ctx=context(max_role=max_role), fields=fields) == code


def test_authorized_op_carries_the_role_of_its_signer() -> None:
    for key, role in ((OPERATOR, "operate"), (ADMIN, "admin")):
        authorized = authorize(
            build_op("kill", **GOOD), Signer(key), peer_addr=None, now_ms=NOW, context=context()
        )
        assert authorized.op.signer_role == role
