"""The audit: what was done and what was refused, and files that stock ssh-keygen verifies."""

import json
import subprocess
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import click
import pytest

from agent.chain import Gated
from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.admin_record import OWN, RESULT, own_body, result_body
from agent.chain.admin.admin_state import AdminState, Revocation, parse_grant
from agent.chain.admin.audit_rows import (
    ACCEPTED_KIND,
    ADMIN,
    COLUMNS,
    REFUSED_KIND,
    AuditIndex,
    export,
    operator_rows,
    row_of_event,
    row_of_record,
    without_bytes,
)
from agent.chain.hlc import BEGINNING, Stamp
from agent.chain.journal.effects import EFFECT_KIND
from agent.chain.record import DISPATCHED, Disposition, Record
from agent.protocol.ops.message import NAMESPACE
from discovery import sshsig
from discovery.errors import LocalError
from discovery.identity import Identity, id_text
from discovery.rpc import Method
from discovery.versions import LEVEL
from docs.json_keys import keys_of
from tests.agent.chain.chain_records import (
    MESH,
    NODES,
    NONCE,
    NOW_MS,
    OPS1,
    OPS2,
    STRANGER,
    access_of,
    body_of,
    event,
    fingerprint,
    folded,
    line,
    mesh_op,
    node_op,
    ulid,
)
from tests.needs import need
from tui.client.client import Client

A, B, C = NODES[:3]
OTHER_KEY = Identity.from_seed(b"d" * 32)
LATER = NOW_MS + 10**7


def judged(*events: Any) -> list[Any]:
    return folded(events).verdicts()


def rows(judged: Any, journals: dict[str, list[Record]], *, with_bytes: bool = False) -> list[dict[str, Any]]:
    """The audit of these, oldest first."""
    index = AuditIndex()
    kept: dict[Any, Any] = {}
    for each, verdict in judged:
        if each.kind == RESULT:
            index.add_result(each.position.node, each.fields)
            continue
        index.add_event(each, verdict)
        kept[ADMIN, each.position.node, each.position.number] = each
    for text, records in journals.items():
        for record in records:
            index.add_record(text, int(text, 16), record)
            if record.kind in (ACCEPTED_KIND, REFUSED_KIND, EFFECT_KIND):
                kept[text, int(text, 16), record.id] = record
    found = [
        row_of_event(kept[entry[2:5]], entry.verdict, index.outcome)
        if entry.chain == ADMIN
        else row_of_record(entry.node, kept[entry[2:5]], index.outcome, {})
        for entry in index.entries()
    ]
    return found if with_bytes else [without_bytes(row) for row in found]


def op(
    number: int, signer: Identity = OPS1, by: str = "ops1@laptop", verb: str = "drain", at_ms: int = 0
) -> Any:
    message = node_op(verb, number, C, NOW_MS + at_ms)
    return event(A, number, Stamp(NOW_MS + at_ms, number), body_of(message, signer, by))


def kept(number: int, kind: str, body: dict[str, Any], disposition: Disposition = DISPATCHED) -> Record:
    return Record(
        id=number,
        kind=kind,
        emitted_at_ms=NOW_MS + number,
        disposition=disposition,
        prev=bytes(32),
        body=body,
    )


def refusal(number: int, code: str, printed: str) -> Record:
    body = {
        "op_id": ulid(number),
        "target": id_text(B.id),
        "op": "kill",
        "result": "refused",
        "state": "alive",
        "reason": printed,
        "code": code,
        "by": "ops3",
        "fingerprint": fingerprint(STRANGER),
        "carrier": "member",
    }
    return kept(number, "control.refused", body, Gated(printed))


def keygen(place: Path, name: str, content: bytes | None = None, who: str = "operator") -> bool:
    need("ssh-keygen")
    signed = (place / name).read_bytes() if content is None else content
    words = ["ssh-keygen", "-Y", "verify", "-f", place / "allowed_signers", "-I", who, "-n", NAMESPACE]
    words += ["-s", place / f"{name}.sig"]
    return subprocess.run(words, input=signed, capture_output=True, timeout=60).returncode == 0


def test_row_of_each_op_tells_who_what_and_what_came_of_it() -> None:
    reported = event(
        C, 1, Stamp(NOW_MS + 500, 0), result_body(ulid(1), "drain", "done", "nothing left"), RESULT
    )
    lie = event(B, 1, Stamp(NOW_MS + 700, 0), result_body(ulid(1), "drain", "refused", "so there"), RESULT)
    own = event(C, 2, Stamp(NOW_MS + 600, 0), own_body("maintenance", state="recovery", reason="back"), OWN)
    bare = op(3, STRANGER, "ops3")
    forged = event(A, 4, Stamp(NOW_MS, 9), {**body_of(node_op("drain", 4, C), OPS1), "message": b"{}"})
    found = rows(judged(op(1), reported, lie, own, op(2), bare, forged), {})
    assert all(tuple(row)[:8] == COLUMNS for row in found)
    by_id = {row["op_id"]: row for row in found}
    assert by_id[ulid(1)] | {"node": 0, "position": 0, "fingerprint": 0} == {
        "at_ms": NOW_MS,
        "op_id": ulid(1),
        "op": "drain",
        "target": id_text(C.id),
        "operator": "ops1@laptop",
        "result": "done",
        "reason": "nothing left",
        "verified": True,
        "node": 0,
        "position": 0,
        "fingerprint": 0,
        "subject": None,
        "affects": None,
        "code": None,
    }
    assert by_id[ulid(2)]["result"] == "accepted"
    assert (by_id[ulid(3)]["result"], by_id[ulid(3)]["verified"]) == ("void", True)
    assert by_id[ulid(3)]["reason"].startswith("unknown_key: ") and by_id[ulid(3)]["code"] == "unknown_key"
    assert (by_id[ulid(4)]["result"], by_id[ulid(4)]["verified"]) == ("void", False)
    assert (by_id[None]["op"], by_id[None]["result"], by_id[None]["verified"]) == (
        "maintenance",
        "recovery",
        None,
    )
    assert [row["at_ms"] for row in found] == sorted(row["at_ms"] for row in found)


def test_refusals_and_ops_of_journals_are_in_it_once() -> None:
    message = node_op("kill", 9, B)
    signed = {"message": message, "signature": sshsig.sign(message, OPS2, NAMESPACE)}
    base = {"op": "kill", "target": id_text(B.id), "operator": "ops2"}
    in_chain = node_op("drain", 1, C)
    journal = [
        kept(1, "control.op", {"op_id": ulid(9), **base, **signed}),
        kept(2, "control.result", {"op_id": ulid(9), "result": "done", "reason": None}),
        kept(3, "control.op", {"op_id": ulid(1), **base, "message": in_chain, "signature": b"x"}),
        kept(4, "control.op", {"op_id": ulid(8), **base, **signed, "message": message + b" "}),
        refusal(5, "role", "kill needs role operate, ops3 has observe"),
        kept(6, "action.start_daemon", {"daemon": "x"}),
    ]
    found = rows(judged(op(1)), {id_text(B.id): journal})
    assert [(row["op_id"], row["result"], row["verified"]) for row in found] == [
        (ulid(1), "accepted", True),
        (ulid(9), "done", True),
        (ulid(8), None, False),
        (ulid(5), "refused", None),
    ]
    assert [row["fingerprint"] for row in found[1:3]] == [
        fingerprint(OPS2),
        None,
    ]  # their records don't say it
    assert found[-1]["reason"] == "role: kill needs role operate, ops3 has observe"
    assert found[-1]["operator"] == "ops3" and found[-1]["node"] == id_text(B.id)


@pytest.mark.slow
def test_export_of_a_thousand_ops_verifies_with_ssh_keygen_and_an_altered_byte_does_not(
    tmp_path: Path,
) -> None:
    events = [op(n, (OPS1, OPS2)[n % 2], ("ops1@laptop", "ops2")[n % 2], at_ms=n) for n in range(1, 1001)]
    found = rows(judged(*events), {}, with_bytes=True)
    assert export(found, tmp_path) == 1000
    names = sorted(file.name for file in tmp_path.glob("*.json") if file.name != "audit.json")
    assert len(names) == 1000
    for name in names:
        assert sshsig.verify(
            (tmp_path / name).read_bytes(), (tmp_path / f"{name}.sig").read_text(), NAMESPACE
        )
    for name in names[::50]:
        assert keygen(tmp_path, name), name
    content = (tmp_path / names[0]).read_bytes()
    assert not keygen(tmp_path, names[0], content.replace(b"drain", b"drein"))
    altered = bytearray(content)
    altered[len(altered) // 2] ^= 1
    assert not keygen(tmp_path, names[0], bytes(altered))
    assert keygen(tmp_path, names[0], who="ops2") and not keygen(tmp_path, names[0], who="ops1@laptop")
    assert json.loads(content)["op_id"] == names[0].removesuffix(".json")
    assert len((tmp_path / "allowed_signers").read_text().splitlines()) == 2
    assert (tmp_path / "README").read_text().count("\n") == 1
    assert len(json.loads((tmp_path / "audit.json").read_text())) == 1000


def test_exported_command_verifies_what_an_expired_certificate_signed(tmp_path: Path) -> None:
    need("ssh-keygen")
    for key in ("ca", "ops2"):
        subprocess.run(
            ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", key, "-f", tmp_path / key], check=True
        )
    since = datetime.fromtimestamp(NOW_MS / 1000 - 60).strftime("%Y%m%d%H%M%S")
    until = datetime.fromtimestamp(NOW_MS / 1000 + 60).strftime("%Y%m%d%H%M%S")
    issue = [
        "ssh-keygen",
        "-q",
        "-s",
        "ca",
        "-I",
        "ops2",
        "-n",
        "operator",
        "-V",
        f"{since}:{until}",
        "ops2.pub",
    ]
    subprocess.run(issue, cwd=tmp_path, check=True)
    (tmp_path / "op").write_bytes(message := node_op("drain", 1, C))
    sign = ["ssh-keygen", "-q", "-Y", "sign", "-f", "ops2-cert.pub", "-n", NAMESPACE, "op"]
    subprocess.run(sign, cwd=tmp_path, check=True, capture_output=True)
    signature = (tmp_path / "op.sig").read_text()
    row = {"op_id": ulid(1), "message": message, "signature": signature, "operator": "ops2", "result": "done"}
    assert export([row], tmp_path / "out") == 1
    printed = (tmp_path / "out" / "README").read_text()
    command = printed.partition(": ")[2].partition(" (if a")[0].replace("OP_ID", ulid(1))
    done = subprocess.run(["sh", "-c", command], cwd=tmp_path / "out", capture_output=True, text=True)
    assert done.returncode == 0 and "Good" in done.stdout, done.stderr


def test_export_leaves_unknown_keys_out_and_keeps_refusals_in_the_list(tmp_path: Path) -> None:
    forged = event(A, 4, Stamp(NOW_MS, 9), {**body_of(node_op("drain", 4, C), OPS1), "signature": "x"})
    again = event(B, 1, Stamp(NOW_MS, 50), body_of(node_op("drain", 1, C), OPS1))
    other = event(B, 2, Stamp(NOW_MS, 51), body_of(node_op("kill", 1, C), OPS1))
    found = rows(
        judged(op(1), op(2, STRANGER), forged, again, other),
        {"b": [refusal(5, "role", "no")]},
        with_bytes=True,
    )
    assert export(found, tmp_path / "new" / "place") == 2
    place = tmp_path / "new" / "place"
    assert {file.name for file in place.iterdir()} == {
        f"{ulid(1)}.json",
        f"{ulid(1)}.json.sig",
        f"{ulid(1)}-2.json",
        f"{ulid(1)}-2.json.sig",
        "allowed_signers",
        "README",
        "audit.json",
    }
    assert keygen(place, f"{ulid(1)}.json") and keygen(place, f"{ulid(1)}-2.json")
    assert [row["reason"] for row in json.loads((place / "audit.json").read_text())][-1] == "role: no"
    with pytest.raises(LocalError, match="specify a directory"):
        export(found, place / "README")


def test_op_signed_with_a_certificate_verifies_through_its_authority(tmp_path: Path) -> None:
    need("ssh-keygen")

    def keygen_(*words: str) -> None:
        subprocess.run(
            ["ssh-keygen", "-q", *words], cwd=tmp_path, check=True, capture_output=True, timeout=60
        )

    keygen_("-t", "ed25519", "-N", "", "-f", "ca")
    keygen_("-t", "ed25519", "-N", "", "-f", "key")
    keygen_("-s", "ca", "-I", "ops1-cert", "-n", "op", "key.pub")
    message = node_op("drain", 1, C)
    (tmp_path / "m").write_bytes(message)
    keygen_("-Y", "sign", "-n", NAMESPACE, "-f", "key-cert.pub", "m")
    body = body_of(message, OPS1) | {"signature": (tmp_path / "m.sig").read_text()}
    signed = event(C, 1, Stamp(NOW_MS, 0), body)
    assert signed.defect is None and len(signed.keys) == 2
    found = rows(judged(signed), {}, with_bytes=True)
    assert found[0]["result"] == "accepted"
    assert export(found, tmp_path / "out") == 1
    assert keygen(tmp_path / "out", f"{ulid(1)}.json", who="op")


def test_roster_is_listed_with_those_who_were_revoked() -> None:
    granted = mesh_op("grant_operator", {"line": line(STRANGER, "ops3", "operate")}, 1, A)
    cut = mesh_op("revoke_operator", {"fingerprint": fingerprint(OPS2)}, 2, A)
    fold = folded(
        [event(A, n, Stamp(NOW_MS, n), body_of(m, OPS1, "ops1")) for n, m in enumerate((granted, cut), 1)]
    )
    state = fold.advance()
    listed = operator_rows(state, {key: fold.last_position(key) for key in state.roster})
    assert [(row["comment"], row["role"], bool(row["revoked"])) for row in listed] == [
        ("ops1", "admin", False),
        ("ops3", "operate", False),
        ("ops2", None, True),
    ]
    assert listed[0]["last"] == [NOW_MS, 1, id_text(A.id), 1]
    assert (listed[1]["by"], listed[1]["last"], listed[2]["revoked"]["by"]) == ("ops1", None, "ops1")


def test_revocation_is_dated_by_itself_and_not_by_what_it_stands_behind() -> None:
    ahead = event(B, 1, Stamp(NOW_MS + 60_000, 0), body_of(node_op("cordon", 1, C, NOW_MS + 60_000), OPS1))
    cut = mesh_op("revoke_operator", {"fingerprint": fingerprint(OPS2)}, 2, A)
    behind = {**body_of(cut, OPS1, "ops1"), "after": [NOW_MS + 60_000, 1]}
    fold = folded([ahead, event(A, 1, Stamp(NOW_MS, 0), behind)])
    assert operator_rows(fold.advance(), {})[-1]["revoked"]["at_ms"] == NOW_MS


# -- the commands -----------------------------------------------------------


class Answering:
    """A client whose agent has this audit and this roster."""

    name, id, mesh = "alpha.gateway.1", id_text(A.id), MESH

    def __init__(self) -> None:
        self.found = rows(
            judged(*(op(n, at_ms=n) for n in range(1, 21))),
            {"b": [refusal(5, "role", "no")]},
            with_bytes=True,
        )
        self.events = []
        self.fold = folded()
        self.ops: list[bytes] = []
        self.hello = {"level": LEVEL}

    async def __aenter__(self) -> Answering:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def ask(self, method: Method[Any, Any], params) -> dict[str, Any]:
        if method.name == "operators":
            state = self.fold.state
            return {
                "operators": operator_rows(state, {key: self.fold.last_position(key) for key in state.roster})
            }
        if method.name == "specs":
            return {"specs": []}
        assert method.name == "audit" and params is not None
        keep = params["bytes"]
        found = [
            {k: v for k, v in row.items() if keep or k not in ("message", "signature")} for row in self.found
        ]
        at, more = params["offset"], params["offset"] + 5 < len(found)
        return {"rows": found[at : at + 5], "next": at + 5 if more else None}

    async def parts(self, *request: object) -> list[dict[str, Any]]:
        """Returns an empty list, because the mesh has no contacts or secrets."""
        return [{"rows": []}]

    def for_mesh(self, mesh: str) -> Answering:
        return self

    async def verify_agent(self, warn: object) -> None:
        pass

    audit = Client.audit
    fetch = Client.fetch
    _request_list = Client._request_list
    _check_mesh = Client._check_mesh

    mesh_names = Client.mesh_names

    async def challenge(self, target: str) -> dict[str, Any]:
        return {"nonce": NONCE, "wall_ms": NOW_MS, "mesh": MESH, "name": self.name, "route": "local"}

    async def op(
        self, target: str, message: bytes, signature: str, timeout_s: float, *, content: bytes | None = None
    ) -> dict[str, Any]:
        self.ops.append(message)
        number = len(self.ops)
        made = event(
            A, number, Stamp(NOW_MS + number, 0), body_of(message, OPS1, "ops1") | {"signature": signature}
        )
        for why in access_of(self.events).merged([AccessRecord(message, signature)]).refused:
            return {"op_id": made.op_id, "result": "refused", "reason": why.sentence, "code": why.code}
        self.events.append(made)
        self.fold = folded(self.events)
        return {"op_id": made.op_id, "result": "done", "reason": None, "code": None}


@pytest.fixture
def qd(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Any:
    from tui.cli.commands.access import operators
    from tui.cli.commands.monitor import audit
    from tui.cli.run_command import run_command
    from tui.ops.access_change import Spread
    from tui.ops.scope import Scope

    client = Answering()

    async def attach(self: Any) -> Answering:
        return client

    class Signer:
        async def sign(self, message: bytes, namespace: str) -> str:
            return sshsig.sign(message, OPS1, namespace)

    async def find_signer(*_: Any) -> Signer:
        return Signer()

    monkeypatch.setattr(Scope, "attach", attach)
    monkeypatch.setattr("tui.cli.lists.connect_to_mesh", lambda scope, mesh: attach(scope))
    monkeypatch.setattr("tui.keys.signers.find_signer", find_signer)
    monkeypatch.setattr("tui.client.dial.access_sync.login_fingerprints", AsyncMock(return_value=()))
    monkeypatch.setattr("tui.ops.access_change.spread", AsyncMock(return_value=Spread()))

    def run(*words: str) -> tuple[int, str, str]:
        program = click.Group("qd", commands={"audit": audit.audit, "operators": operators.operators})
        status = run_command(program, [*words], "qd", words[0])
        printed = capsys.readouterr()
        return status, printed.out, printed.err

    run.client = client  # type: ignore[attr-defined]
    return run


def test_qd_audit_shows_and_exports(qd: Any, tmp_path: Path) -> None:
    status, text, _ = qd("audit", "--home", str(tmp_path))
    assert status == 0 and text.count("ops1@laptop") == 20 and "role: no" in text
    status, text, _ = qd("audit", "--home", str(tmp_path), "--json")
    shown = json.loads(text)
    assert status == 0 and len(shown) == 21 and all(tuple(row)[:8] == COLUMNS for row in shown)
    status, text, printed = qd("audit", "--home", str(tmp_path), "--export", str(tmp_path / "out"))
    assert (status, text) == (0, "") and "20 signed commands of 21 rows" in printed
    assert keygen(tmp_path / "out", f"{ulid(3, NOW_MS + 3)}.json")
    status, _, printed = qd("audit", "--home", str(tmp_path), "--mesh", "beta")
    assert status == 2 and printed.startswith("qd: audit: ")


def test_qd_operators_lists_grants_and_revokes(qd: Any, tmp_path: Path) -> None:
    home = ("--home", str(tmp_path))
    status, text, _ = qd("operators", *home)
    assert status == 0 and "ops1" in text and "qd init" in text
    # As Notepad saves it.
    (tmp_path / "ops3.pub").write_bytes((STRANGER.pub_openssh("ops3") + "\r\n").encode("utf-8-sig"))
    status, text, _ = qd(
        "operators", "grant", str(tmp_path / "ops3.pub"), "--role", "operate", "--yes", *home
    )
    assert status == 0 and "done" in text
    granted = json.loads(qd.client.ops[0])
    assert granted["op"] == "grant_operator" and "QD_ROLE=operate" in granted["args"]["line"]
    status, text, _ = qd("operators", "--json", *home)
    assert [row["comment"] for row in json.loads(text)] == ["ops1", "ops2", "ops3"]
    status, text, _ = qd("operators", "revoke", "ops2", "--yes", *home)
    assert status == 0
    assert json.loads(qd.client.ops[1])["args"]["last"] == [0, 0, "0" * 16, 0]
    assert fingerprint(OPS2) in qd.client.fold.state.cuts
    status, _, printed = qd("operators", "revoke", "ops2", "--yes", *home)
    assert status == 2 and "no such key in the mesh" in printed
    status, text, _ = qd("operators", "revoke", "ops1", "--from-now", "--json", *home)
    [refused] = json.loads(text)
    assert (status, refused["code"]) == (1, "last_admin") and refused.keys() >= keys_of("uncordon").keys()
    assert (refused["id"], refused["mesh"]) == (id_text(A.id), MESH)
    (tmp_path / "ops4").write_text(
        f'restrict,environment="QD_ROLE=operate",expiry-time="20991231" {OTHER_KEY.pub_openssh("ops4")}\n'
    )
    status, _, _ = qd("operators", "grant", str(tmp_path / "ops4"), "--role", "operate", "--yes", *home)
    assert status == 0 and 'expiry-time="209912' in json.loads(qd.client.ops[-1])["args"]["line"]
    status, text, _ = qd("operators", *home)
    assert status == 0 and any("ops4" in row and "until 2099-12-31" in row for row in text.splitlines())
    (tmp_path / "late").write_text(f'expiry-time="20200101" {OTHER_KEY.pub_openssh("ops4")}\n')
    status, _, printed = qd("operators", "grant", str(tmp_path / "late"), "--role", "operate", "--yes", *home)
    assert status == 2 and "has expired" in printed
    (tmp_path / "id").write_text("-----BEGIN OPENSSH PRIVATE KEY-----\n")
    status, _, printed = qd("operators", "grant", str(tmp_path / "id"), "--role", "admin", "--yes", *home)
    assert status == 2 and ".pub" in printed


def test_row_of_a_command_has_its_command_line_and_status_and_an_effect_is_listed_once() -> None:
    effect = {"op": "undo", "op_id": ulid(1), "command": "restore"}
    journal = [
        kept(1, ACCEPTED_KIND, {"op": "run", "op_id": ulid(1), "command": "uptime"}),
        kept(2, "control.result", {"op_id": ulid(1), "result": "done", "reason": "exit 3", "status": 3}),
        kept(3, EFFECT_KIND, effect),
        kept(4, EFFECT_KIND, effect | {"result": "failed"}),
        kept(5, REFUSED_KIND, {"op": "run", "code": "role", "command": "id"}),
    ]
    found = [(row["result"], row["reason"], row.get("status")) for row in rows([], {id_text(B.id): journal})]
    assert found == [
        ("done", "uptime: exit 3", 3),
        ("failed", "restore", None),
        ("refused", "role; command: id", None),
    ]


@pytest.mark.parametrize(
    ("verb", "args", "result", "subject"),
    [
        ("job", {"batches": [["0" * 16]], "until_ms": 1}, "accepted", "reboot, on 1 host"),
        ("silence", {"locator": "fleet a", "for_ms": 1, "reason": "move"}, "done", "fleet a"),
        ("remove_secret", {"name": "db"}, "done", "db"),
        ("revoke_operator", {"fingerprint": fingerprint(OPS2)}, "done", fingerprint(OPS2)),
        (
            "grant_operator",
            {"line": line(OPS2, "ops2")},
            "done",
            f"role admin for ops2 ({fingerprint(OPS2)})",
        ),
    ],
)
def test_row_of_an_op_on_the_mesh_has_its_subject_and_reason(verb, args, result, subject) -> None:
    signed = event(A, 1, Stamp(NOW_MS, 0), body_of(mesh_op(verb, args, 1, A), OPS1))
    row = row_of_event(signed, None, lambda node, op_id: ("done", None, None, None))
    assert (row["result"], row["subject"], row["reason"]) == (result, subject, args.get("reason"))
    assert without_bytes(row).keys() == row.keys() - {"message", "signature"}


def test_revoked_key_keeps_its_granters() -> None:
    grant, _ = parse_grant(line(OPS2, "ops2"), granted_by=("SHA256:x",))
    key = grant.fingerprint
    cut = Revocation(key, BEGINNING, "ops1", None, BEGINNING, held=grant)
    for state, role in ((AdminState(roster={key: grant}), "admin"), (AdminState(cuts={key: cut}), None)):
        (row,) = operator_rows(state, {})
        assert (row["role"], row["granted_by"]) == (role, ["SHA256:x"])
