"""Connections to a host's own sshd need role operate, for people and for other meshes. Every refusal is recorded."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from agent.exec.exec_sessions import ExecSessions
from agent.exec.witness import Witnesses
from agent.mesh.access.guard import Guard
from agent.rpc.routing.sshd_methods import SshdMethods
from discovery.errors import Refused
from discovery.identity import id_text
from tests.agent.node.test_permissions import LOGINS


class Record:
    """Takes the refusals that are recorded."""

    def __init__(self) -> None:
        self.refused: list[tuple[str, str, str]] = []

    def name_of(self, key_line: str) -> str:
        return "ops1"

    def record_refused_login(self, why: Refused, what: str, target: str, login: Any, by: str) -> None:
        self.refused.append((why.code, what, target))


@pytest.mark.parametrize("method", ["connect", "sshd"])
def test_sshd_needs_role_operate_and_records_refusals(method: str) -> None:
    async def asked(link: Any, text: str) -> Any:
        raise Refused("gone", "nobody is behind this")

    def refusal(kind: str, role: str | None) -> str:
        record: Any = Record()
        methods = SshdMethods(SimpleNamespace(id=1), SimpleNamespace(resolve_target=asked), record, str, 22)  # type: ignore[arg-type]
        login = SimpleNamespace(kind=kind, role=role, node=None, key_line="", fingerprint="SHA256:x")
        link: Any = SimpleNamespace(login=login)
        params = {"target": id_text(2)}
        guard = Guard(
            1, "web-1", record_refusal=lambda why, what, _, to: record.refused.append((why.code, what, to))
        )
        handler: Any = guard.protect(methods.methods())[method]
        with pytest.raises(Refused) as refused:
            asyncio.run(handler.serve(link, params, None) if method == "connect" else handler(link, params))
        assert record.refused == [(refused.value.code, "connect", id_text(2))]
        return refused.value.code

    found = {who: refusal(kind, role) for who, kind, role in LOGINS}
    may = {who for who, code in found.items() if code == "gone"}
    assert may == {"home", "operator", "admin"}
    assert {who for who, code in found.items() if code == "role"} == {
        "observer",
        "member",
        "mesh",
        "mesh that operates",
    }


def test_exec_over_mesh_login_needs_role_operate(tmp_path: Path) -> None:
    class Desk:
        """Says who got as far as the judge, and what is put on record before."""

        refused: ClassVar[list[str]] = []

        def begin_attended(self, *asked: Any) -> Any:
            raise Refused("judged", "by its signature")

        def record_refused_op(self, why: Refused, message: bytes, signature: str) -> None:
            self.refused.append(why.code)

    async def here(link: Any, text: str) -> None: ...

    desk: Any = Desk()
    context: Any = SimpleNamespace(id=1, spare_folder=None, folder=SimpleNamespace(path=tmp_path))
    forwarder: Any = SimpleNamespace(resolve_target=here)
    life: Any = None
    methods = ExecSessions(context, forwarder, desk, life, Witnesses(life, life, 1), life)

    async def refusal(method: str, kind: str, role: str | None) -> str:
        link: Any = SimpleNamespace(
            login=SimpleNamespace(kind=kind, role=role, node=None), addr=("127.0.0.1", 1)
        )
        asked = {"target": id_text(1), "message": b"", "signature": ""}
        with pytest.raises(Refused) as refused:
            await anext(Guard(1, "web-1").protect(methods.methods())[method](link, asked))  # type: ignore[operator,arg-type]
        return refused.value.code

    for method in ("run", "copy"):
        found = {who: asyncio.run(refusal(method, kind, role)) for who, kind, role in LOGINS}
        assert {who for who, code in found.items() if code == "role"} == {"mesh"}
        assert {who for who, code in found.items() if code == "login"} == {
            "newcomer",
            "holder of the mesh's key",
            "returning node",
            "backbone",
        }
    assert desk.refused == ["role", "role"]
