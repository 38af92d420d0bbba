"""Changes before a node's trouble, on the node's page."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from agent.mesh.federation.fanout import Responses
from agent.protocol.lists.listing import Query
from agent.rpc.history.related_changes import RelatedChanges
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text

ME, WELL, ILL = 1, 2, 3
MINUTE_MS = 60_000


def change(node: int, ago_ms: int, version: str = "2", subject: str = "lib") -> dict[str, Any]:
    name = f"web-{node}"
    row = {
        "at_ms": wall_ms() - ago_ms,
        "kind": "package",
        "subject": subject,
        "from": "1",
        "to": version,
        "text": f"lib {version}",
    }
    return {**row, "by": None, "node": name, "node_id": id_text(node), "mesh": "lab"}


def page_of(
    row: dict[str, Any],
    *,
    began_ago_ms: int | None = None,
    login: str = "home",
    reported: Any = None,
    subject: str = "lib",
) -> dict[str, Any]:
    """Returns the page of a node with its changes, as this node answers."""
    calls = []

    async def began_ms() -> int | None:
        return None if began_ago_ms is None else wall_ms() - began_ago_ms

    async def stored_rows(query: Query, wanted: Any) -> list[dict[str, Any]]:
        node = int(query.nodes[0], 16)
        rows = [
            change(node, 10 * MINUTE_MS, subject=subject),
            change(node, 5 * MINUTE_MS, "3"),
            change(node, 1),
        ]
        return [each for each in rows if each["at_ms"] >= query.since_ms]

    async def call(members: Any, request: Query, timeout_s: float) -> Responses:
        calls.append(request)
        return Responses(
            [
                (m, {"rows": [change(m.id, 99 * MINUTE_MS, subject=subject)], "well": m.id == WELL})
                for m in members
            ]
        )

    async def page(link: Any, params) -> dict[str, Any]:
        return {"node": row, **({} if reported is None else {"changes": reported})}

    def member(node: int, host: bytes) -> Any:
        return SimpleNamespace(id=node, record=SimpleNamespace(name=f"web-{node}", host=host))

    changes = SimpleNamespace(
        stored_rows=stored_rows, departed_rows=stored_rows, call=call, spec_rows=lambda query: []
    )
    fanout = SimpleNamespace(live_members=lambda: [member(WELL, b"b"), member(ILL, b"c"), member(4, b"a")])
    made = RelatedChanges(
        cast(Any, SimpleNamespace(id=ME, name="web-1", mesh="lab")),
        cast(Any, SimpleNamespace(local=member(ME, b"a"))),
        cast(Any, fanout),
        cast(Any, changes),
        cast(Any, SimpleNamespace(began_ms=began_ms)),
    )
    link: Any = SimpleNamespace(login=SimpleNamespace(kind=login))

    async def twice() -> dict[str, Any]:
        await made.with_changes(page)(link, {})
        found: dict[str, Any] = await made.with_changes(page)(link, {})
        assert len(calls) <= 1, "the second answer is the one that is known"
        return found

    return asyncio.run(twice())


def test_changes_before_the_trouble_are_nearest_first_with_equal_ones_elsewhere() -> None:
    rows = page_of({"id": id_text(ME), "state": "degraded"}, began_ago_ms=MINUTE_MS)["changes"]
    assert [(row["to"], round(row["before_ms"] / MINUTE_MS)) for row in rows] == [("3", 4), ("2", 9)]
    assert [(row["well_on"], row["ill_on"]) for row in rows] == [([], []), (["web-2"], ["web-3"])]


def test_change_with_unprintable_text_is_found_on_other_hosts() -> None:
    page = page_of({"id": id_text(ME), "state": "degraded"}, began_ago_ms=MINUTE_MS, subject="a\tb")
    assert page["changes"][-1]["well_on"] == ["web-2"]


def test_changes_of_a_dead_node_are_those_before_its_death() -> None:
    dead = {"id": id_text(9), "state": "dead", "mesh": "lab", "since_ms": 7 * MINUTE_MS}
    assert [row["to"] for row in page_of(dead)["changes"]] == ["2"]


@pytest.mark.parametrize(
    ("row", "login", "reported", "shown"),
    [
        ({"id": id_text(ME), "state": "alive"}, "home", None, []),
        ({"id": id_text(ME), "state": "alive"}, "mesh", None, None),
        ({"id": id_text(2), "state": "degraded"}, "home", [{"text": "its own"}], [{"text": "its own"}]),
        ({"id": id_text(2), "state": "degraded"}, "home", None, None),
    ],
)
def test_well_and_other_nodes_say_what_they_know(row: Any, login: str, reported: Any, shown: Any) -> None:
    assert page_of(row, login=login, reported=reported)["changes"] == shown
