"""Tests of incident files: writing, reading and checking the signature, also of changed and broken files."""

import asyncio
import contextlib
import gzip
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from agent.protocol.lists import LISTS
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.listing import Listing
from agent.system.home import Home, make_identity
from discovery.errors import LocalError, Refused
from tui.client.incidents import incident_file
from tui.client.incidents.recorded_agent import connect
from tui.keys.signers import find_signer
from tui.model.fleet.incident import Incident, ServiceLog, records, reported_logs, summary

AT_MS = 1_800_000_000_000
NODE = {"id": "00000000000000aa", "name": "web-1", "mesh": "lab", "kind": "compute", "state": "dead"}
INCIDENT = Incident(
    from_ms=AT_MS - 60_000,
    to_ms=AT_MS,
    frame={
        "at_ms": AT_MS,
        "rows": [NODE],
        "me": {"id": "00000000000000bb", "name": "web-2", "mesh": "lab"},
        "meshes": [],
    },
    events=[
        {
            "at_ms": AT_MS - 10,
            "kind": "node.changed",
            "node": "web-1",
            "id": NODE["id"],
            "mesh": "lab",
            "to": "dead",
        }
    ],
    changes=[
        {
            "at_ms": AT_MS - 40,
            "node": "web-1",
            "kind": "package",
            "subject": "nginx",
            "from": "1.22",
            "to": "1.24",
        }
    ],
    commands=[{"at_ms": AT_MS - 30, "node": "web-1", "op": "restart", "operator": "ops1", "result": "done"}],
    logs=[
        ServiceLog(
            NODE["id"],
            "web-1",
            "lab",
            "db",
            [{"at_ms": AT_MS - 20, "line": "ERROR \x1b[2J gone", "level": "error"}],
        )
    ],
    loads=[{"node": "web-1", "node_id": NODE["id"], "samples": [[AT_MS - 50, 970, 500, None, 1, 1]]}],
    answers={"daemons": []},
)


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home.open(tmp_path / "home")
    make_identity(home.operator_key_file, "ops1")
    return home


def written(home: Home, file: Path, incident: Incident = INCIDENT) -> bytes:
    async def pack() -> bytes:
        return await incident_file.pack(incident, await find_signer(home, None))

    data = asyncio.run(pack())
    file.write_bytes(data)
    return data


def test_file_is_read_as_it_was_signed_and_only_its_own_home_knows_the_key(
    home: Home, tmp_path: Path
) -> None:
    written(home, file := tmp_path / "a.incident")
    found = incident_file.read(file)
    assert found.incident == INCIDENT and found.signer is not None
    assert incident_file.is_known_operator_key(home, found.signer.fingerprint)
    assert not incident_file.is_known_operator_key(Home.open(tmp_path / "other"), found.signer.fingerprint)


@pytest.mark.parametrize(
    ("encoding", "newline", "end"),
    [("utf-8", "\n", ""), ("utf-8-sig", "\r\n", "\n")],
)
def test_file_with_its_gzip_undone_is_still_signed(
    home: Home, tmp_path: Path, encoding: str, newline: str, end: str
) -> None:
    text = gzip.decompress(written(home, file := tmp_path / "a.incident")).decode()
    file.write_text(text + end, encoding, newline=newline)
    found = incident_file.read(file)
    assert found.incident == INCIDENT and found.signer is not None


def test_file_with_missing_unknown_and_invalid_keys_is_read_unchanged(home: Home, tmp_path: Path) -> None:
    odd = {"at_ms": "noon", "added_later": 1}
    incident = msgspec.structs.replace(
        INCIDENT,
        frame=odd,
        events=[odd],
        commands=[odd],
        logs=[ServiceLog("aa", "web-1", "lab", "db", [odd])],
        loads=[odd],
        pages={"aa": odd},
        gaps={"disks": odd},
    )
    file = tmp_path / "a.incident"
    written(home, file, incident)
    assert incident_file.read(file).incident == incident


def test_changed_file_has_no_signer(home: Home, tmp_path: Path) -> None:
    data = gzip.decompress(written(home, file := tmp_path / "a.incident"))
    file.write_bytes(gzip.compress(data.replace(b"web-1", b"web-7")))
    found = incident_file.read(file)
    assert found.signer is None and found.incident.nodes[0].name == "web-7"


@pytest.mark.parametrize(
    ("data", "printed"),
    [
        (b"", "the file is truncated"),
        (b"hello", "not an incident file"),
        (gzip.compress(b"hello"), "not an incident file"),
        (gzip.compress(b'{"format":"quarterdeck-incident-1","signature":""}\n[]'), "damaged"),
        (gzip.compress(b'{"format":"quarterdeck-incident-1","signature":""}\n' + b"[" * 90_000), "damaged"),
        (gzip.compress(b'{"format":"quarterdeck-incident-9","signature":""}\n{}'), "newer version"),
    ],
    ids=["empty", "no gzip", "other text", "no object", "too deep", "newer format"],
)
def test_other_file_is_refused_in_one_line(tmp_path: Path, data: bytes, printed: str) -> None:
    (file := tmp_path / "a.incident").write_bytes(data)
    with pytest.raises(LocalError, match=printed) as error:
        incident_file.read(file)
    assert "\n" not in str(error.value)


def test_file_that_unpacks_to_too_much_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incident_file, "CONTENT_MAX_BYTES", 1 << 20)
    (file := tmp_path / "a.incident").write_bytes(gzip.compress(bytes(4 << 20)))
    with pytest.raises(LocalError, match="when unpacked"):
        incident_file.read(file)


def test_records_of_all_kinds_come_in_one_order() -> None:
    found = records(INCIDENT)
    assert [record["kind"] for record in found] == ["load", "change", "command", "log", "event"]
    assert {record["node"] for record in found} == {"web-1"}
    assert [record["text"] for record in found] == [
        "cpu 97%, memory 50%",
        "package nginx 1.22 → 1.24",
        "ops1 restart, done",
        "db: ERROR [2J gone",
        "dead",
    ]
    assert "1 event, 1 change, 1 command, 1 log line of 1 service, 1 load value" in summary(INCIDENT)


def test_last_report_of_a_dead_node_adds_logs_that_nobody_else_has() -> None:
    lines = [
        {"at_ms": 1, "source": "kernel", "text": "Out of memory: Killed process 8 (java)"},
        {"at_ms": 2, "source": "shop.service", "text": "Failed"},
        {"at_ms": 3, "source": "db.service", "text": "known already"},
    ]
    pages = {
        "aa": {"node": {"name": "web-1", "mesh": "lab"}, "last_seen": {"lines": lines}},
        "bb": {"last_seen": None},
    }
    found = reported_logs(pages, {("aa", "unit:db.service")})
    assert [(log.node, log.name, len(log.lines)) for log in found] == [
        ("web-1", "kernel", 1),
        ("web-1", "unit:shop.service", 1),
    ]
    assert found[0].lines[0]["level"] == "error"


def test_recorded_agent_answers_as_an_agent_does() -> None:
    async def ask() -> None:
        client = await connect(INCIDENT, "a.incident")
        frame = await anext(client.watch())
        assert frame["full"] and frame["rows"] == [NODE] and client.name == "a.incident"
        kinds = [event["kind"] for event in await client.events(100)]
        assert (
            kinds
            == ["change", "control.received", "log", "node.changed"]
            == [event["kind"] for event in frame["events"]]
        )
        assert (await client.audit())["rows"] == INCIDENT.commands and (
            await client.fetch(DAEMONS)
        ).rows == []
        assert [line["line"] async for line in client.daemon_log(NODE["id"], "db", 10)] == [
            INCIDENT.logs[0].lines[0]["line"]
        ]
        (past,) = (await client.past(AT_MS - 60, AT_MS, AT_MS))["rows"]
        assert past["samples"] == INCIDENT.loads[0]["samples"]
        course = (await client.history(NODE["id"], 0, 1, 1, 4))["course"]
        assert 970 in course["cpu"]
        hits = [row["where"] async for part in client.search("gone") for row in part["rows"]]
        assert hits == ["log"]

    asyncio.run(ask())


def test_incident_survives_its_own_form() -> None:
    assert msgspec.json.decode(msgspec.json.encode(INCIDENT), type=Incident) == INCIDENT


KEYS = (
    "at_ms",
    "node",
    "kind",
    "text",
    "samples",
    "node_id",
    "name",
    "id",
    "op_id",
    "reason",
    "mesh",
    "line",
    "level",
    "from",
)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 2**60) | st.floats(allow_nan=False) | st.text(max_size=5),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from(KEYS), inner, max_size=3),
    max_leaves=6,
)
ROWS = st.lists(st.dictionaries(st.sampled_from(KEYS), VALUES, max_size=6), max_size=3)


@pytest.mark.slow
@settings(phases=[Phase.generate])
@given(ROWS, ROWS, ROWS, ROWS, st.dictionaries(st.sampled_from(["rows", "me", "meshes", "at_ms"]), VALUES))
def test_malformed_file_never_breaks_what_shows_it(
    events: list[Any], changes: list[Any], loads: list[Any], lines: list[Any], frame: dict[str, Any]
) -> None:
    logs = [ServiceLog("aa", "web-1", "lab", "db", lines)]
    found = Incident(
        from_ms=0,
        to_ms=1,
        frame=frame,
        events=events,
        changes=changes,
        commands=changes,
        loads=loads,
        logs=logs,
    )
    times = [record["at_ms"] for record in records(found)]
    assert times == sorted(times) and summary(found)

    async def ask() -> None:
        client = await connect(found, "a.incident")
        await anext(client.watch())
        await client.past(0, 10, 10)
        with contextlib.suppress(Refused):
            await client.history("aa", 0, 1, 1, 2)

    asyncio.run(ask())


@pytest.mark.parametrize("name", LISTS)
def test_list_is_in_the_file_or_is_said_to_be_missing(name: str) -> None:
    async def ask(incident: Incident) -> Listing:
        return await (await connect(incident, "a.incident")).fetch(LISTS[name])

    whole = msgspec.structs.replace(INCIDENT, answers={name: [{"id": "1"}]}, changes=[{"id": "1"}])
    found = asyncio.run(ask(whole))
    assert [row.data["id"] for row in found.rows] == ["1"] and found.answered_by == "a.incident"
    if name != "changes":
        with pytest.raises(Refused, match=f"the file has no {name}"):
            asyncio.run(ask(msgspec.structs.replace(INCIDENT, answers={})))


def test_file_above_the_size_limit_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incident_file, "FILE_MAX_BYTES", 16)
    path = tmp_path / "incident"
    path.write_bytes(gzip.compress(bytes(range(256))))
    with pytest.raises(LocalError, match="larger than"):
        incident_file.read(path)
