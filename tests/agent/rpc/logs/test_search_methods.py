"""A search over many nodes: hits come once, the newest are kept, and nodes that were not searched are named."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from agent.host.log_query import LogQuery
from agent.protocol.api.search import SEARCH
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.tickets import Requester, requester
from agent.protocol.unanswered import Unanswered
from agent.rpc.logs.search_hits import HITS_MAX, RESERVED_PER_KIND, TEXT_CHARS, Hits, newest_hits
from agent.rpc.logs.search_methods import SearchMethods
from discovery.errors import Refused, RemoteError
from tests.agent.mesh.federation.fanouts import FanoutOver


def hit(at_ms: int | None, where: str = "log", subject: str = "web", text: str = "boom") -> dict[str, Any]:
    return {"at_ms": at_ms, "node": None, "mesh": "lab", "where": where, "subject": subject, "text": text}


def test_newest_hits_are_kept_and_a_loud_log_hides_no_alert() -> None:
    lines = [hit(at) for at in range(1000, 4000)]
    assert [row["at_ms"] for row in newest_hits(lines)] == list(range(3999, 2999, -1))
    found = newest_hits([*lines, *(hit(at, "alert") for at in range(200)), hit(None, "daemon")])
    assert len(found) == HITS_MAX and found[0] is lines[-1]
    assert [row["at_ms"] for row in found if row["where"] == "alert"] == list(range(199, 99, -1))
    assert RESERVED_PER_KIND == 100 and found[-1] == hit(None, "daemon")


@pytest.mark.parametrize(
    ("text", "since_ms", "subjects"),
    [("boom", None, ["web", "db"]), ("Boom", None, ["db"]), ("boom", 5, ["db"]), ("web", None, ["web"])],
)
def test_hits_match_like_the_lines_of_a_log(text: str, since_ms: int | None, subjects: list[str]) -> None:
    found = Hits(LogQuery(None, since_ms=since_ms, text=text), "a", "lab")
    found.add("log", 4, "web", "boom")
    found.add("log", 5, "db", "Boom")
    assert [row["subject"] for row in found.rows] == subjects


def test_long_text_is_cut_around_the_match_and_an_answer_fits_a_frame() -> None:
    found = Hits(LogQuery(None, text="needle"), "a", "lab")
    for at in range(HITS_MAX):
        found.add("log", at, "web", "ü" * 3000 + "Needle" + "ü" * 3000)
    answer = found.response()
    text = answer["rows"][0]["text"]
    assert "Needle" in text and len(text) == TEXT_CHARS + 2 and text[0] == text[-1] == "…"
    assert answer["more"] is True and 500 < len(answer["rows"]) < HITS_MAX


def test_of_lines_with_the_same_time_the_last_ones_are_kept() -> None:
    found = Hits(LogQuery(None, text="line"), "a", "lab")
    for number in range(5 * HITS_MAX // 2):
        found.add("log", 7, "web", f"line {number}")
    texts = [row["text"] for row in found.response()["rows"]]
    assert texts == [f"line {number}" for number in range(2499, 1499, -1)]


class FakeSearch:
    """Finds one alert of its mesh, one line of a log and one service on its host."""

    def hits(self, query: LogQuery) -> Hits:
        return Hits(query, "me", "lab")

    def _one(self, query: LogQuery, where: str) -> Hits:
        found = self.hits(query)
        found.add(where, 1, "web", "boom")
        return found

    async def records(self, query: LogQuery, *, audit: bool, redacted: bool, mesh_wide: bool = False) -> Hits:
        return self._one(query, "event")

    async def logs(self, query: LogQuery) -> Hits:
        return self._one(query, "log")

    async def host(self, query: LogQuery, *, logs: bool) -> Hits:
        return self._one(query, "service" if not logs else "log")


ALERT = {"since_ms": 0, "node": "gone", "name": "down", "text": "boom", "state": "firing", "mesh": "lab"}


def search(
    params: dict[str, Any],
    role: str = "admin",
    alert: dict[str, Any] | None = None,
    *,
    max_role: str = "admin",
    restriction: str = "",
) -> list[dict[str, Any]]:
    """Returns the frames of a search by a person with that role, on a node that sees five others."""
    members = [
        SimpleNamespace(id=at, record=SimpleNamespace(name=name, mesh="lab"))
        for at, name in enumerate(("well", "same-host", "old", "silent", "busy"), 1)
    ]

    async def call(member: Any, method: str, request: Any) -> Any:
        match member.record.name:
            case "old":
                raise Refused("unknown_method", "no such method")
            case "busy":
                raise Refused("busy", "too many calls")
            case "silent":
                return None
        rows = [hit(2, "service" if request["part"] == "host" else "log"), {"no": "hit"}]
        if request["part"] != "host" and not request["service_logs"]:
            rows = []
        boot = "another host" if request["part"] == "host" else None
        return {
            "rows": rows,
            "notes": [],
            "more": False,
            "boot": boot,
            "service_logs": request["service_logs"],
        }

    async def alerts(query: Query) -> Listing:
        return Listing([alert or ALERT])

    async def changes(query: Query, wanted: Any) -> list[dict[str, Any]]:
        row = {
            "at_ms": 1,
            "kind": "package",
            "subject": "web",
            "text": "web 1 → boom",
            "by": None,
            "node": "me",
        }
        return [row]

    async def main() -> list[dict[str, Any]]:
        context: Any = SimpleNamespace(
            name="me", mesh="lab", id=9, settings=SimpleNamespace(max_role=max_role, restriction=restriction)
        )
        fanout: Any = FanoutOver(members, call)
        methods = SearchMethods(
            context,
            fanout,
            cast(Any, FakeSearch()),
            alerts,
            lambda node: {3: "gone"}.get(node, "x"),
            changes,
        )
        link: Any = SimpleNamespace(login=SimpleNamespace(kind="op", role=role))
        requester.set(Requester(role, role))
        return [frame async for frame in SEARCH.serve(methods.search)[SEARCH.name](link, params)]

    return asyncio.run(main())


def test_search_merges_all_nodes_and_names_those_not_searched() -> None:
    frames = search({"text": "boom"})
    found = sorted((row["node"], row["where"]) for frame in frames for row in frame["rows"])
    assert found == [
        ("gone", "alert"), ("me", "change"), ("me", "event"), ("me", "log"),
        ("same-host", "log"), ("well", "log"), ("well", "service"),
    ]  # fmt: skip
    assert {name for frame in frames for name in frame["old_builds"]} == {"old"}
    assert {name for frame in frames for name in frame["silent"]} == {"silent", "busy", "old"}
    assert Unanswered.read(*frames).lines()[:2] == [
        "no response from 1 host: silent",
        "busy refused: too many calls (busy)",
    ]
    assert [frame["waiting"] for frame in frames] == list(reversed(range(len(frames))))


def test_selected_nodes_alone_are_searched_and_the_records_about_them() -> None:
    frames = search({"text": "boom", "nodes": [f"{3:016x}"]})
    assert [row["node"] for frame in frames for row in frame["rows"]] == ["gone"]


def test_logs_need_the_role_operate() -> None:
    by_role = {
        role: {row["where"] for frame in search({"text": "boom"}, role) for row in frame["rows"]}
        for role in ("observe", "operate")
    }
    assert by_role == {
        "observe": {"alert", "change", "event", "service"},
        "operate": {"alert", "change", "event", "log", "service"},
    }


@pytest.mark.parametrize(("max_role", "restriction"), [("observe", ""), ("admin", "console")])
def test_node_that_shows_no_logs_does_not_search_them(max_role: str, restriction: str) -> None:
    frames = search({"text": "boom"}, max_role=max_role, restriction=restriction)
    own = {row["where"] for frame in frames for row in frame["rows"] if row["node"] == "me"}
    assert "event" in own and "log" not in own


@pytest.mark.parametrize("text", ["", "a\0b", "x" * 2000])
def test_search_without_a_valid_text_is_refused(text: Any) -> None:
    with pytest.raises(RemoteError, match="text: "):
        search({"text": text})


def test_search_for_a_number_is_an_invalid_request() -> None:
    with pytest.raises(RemoteError, match=r"search: invalid request: .*\$\.text"):
        search({"text": 7})


def test_nonsense_in_an_alert_of_another_mesh_ends_no_search() -> None:
    odd = dict.fromkeys(("since_ms", "node", "subject", "state"), ("x",)) | {
        "mesh": "lab",
        "text": "boom",
        "name": "down",
    }
    (row,) = [
        row
        for frame in search({"text": "boom"}, alert=odd)
        for row in frame["rows"]
        if row["where"] == "alert"
    ]
    assert (row["at_ms"], row["node"], row["subject"]) == (None, None, "down")
