"""Changes in the records of a node's journal."""

from typing import Any

import msgspec

from agent.chain.record import DISPATCHED, Record
from agent.host.changes.change import CHANGES_KIND, Change, record_bodies
from agent.host.changes.journal_reader import JournalChanges


def read(*records: tuple[int, str, dict[str, Any]], since_ms: int = 0) -> list[Change]:
    found = JournalChanges(since_ms)
    for at_ms, kind, body in records:
        found.add(
            Record(id=1, kind=kind, emitted_at_ms=at_ms, disposition=DISPATCHED, prev=bytes(32), body=body)
        )
    return found.changes()


def command(op: str, op_id: str = "1", **more: Any) -> dict[str, Any]:
    return {"op": op, "op_id": op_id, "operator": "admin", "target": "00", **more}


def test_commands_are_changes_by_their_operator() -> None:
    restart = msgspec.json.encode({"args": {"name": "unit:nginx.service"}})
    assert read(
        (1, "control.op", command("run", "1", command="apt upgrade")),
        (2, "control.op", command("restart", "2", message=restart)),
        (3, "control.op", command("copy", "3", command="/etc/app.conf")),
        (4, "control.op", command("put", "4")),
        (5, "control.op", command("apply", "5")),
        (6, "control.op", command("verb_of_a_later_build", "6")),
        (7, "control.op", command("tag", "7", message=b'{"args":{"add":{"zone":"b"},"remove":["rack"]}}')),
    ) == [
        Change(1, "command", "apt upgrade", by="admin", op="run"),
        Change(2, "command", "restart unit:nginx.service", by="admin", op="restart"),
        Change(3, "copy", "/etc/app.conf", by="admin", op="copy"),
        Change(7, "command", "tag zone=b, without rack", by="admin", op="tag"),
    ]


def test_refused_command_changed_nothing() -> None:
    result = {"op_id": "1", "result": "refused"}
    assert read((1, "control.op", command("drain")), (2, "control.result", result)) == []


def test_changes_that_were_found_late_are_in_order_of_their_time() -> None:
    late = Change(5, "package", "nginx", None, "1")
    (body,) = record_bodies([Change(1, "file", "/etc/x", None, "1"), late])
    records = ((8, "control.op", command("drain")), (9, CHANGES_KIND, body))
    assert [change.kind for change in read(*records, since_ms=2)] == ["package", "command"]


def test_new_version_after_an_update_is_put_down_to_its_operator() -> None:
    (body,) = record_bodies([Change(9_000, "agent", "quarterdeck", "1", "2")])
    found = read((1_000, "control.op", command("update")), (9_000, CHANGES_KIND, body))
    assert [(change.kind, change.by) for change in found] == [("command", "admin"), ("agent", "admin")]
