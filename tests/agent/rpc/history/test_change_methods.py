"""Changes of a departed node, from the copies of its journal."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from agent.chain.replication.rendezvous import node_chain
from agent.host.changes.change import CHANGES_KIND, Change, record_bodies
from agent.mesh.federation.fanout import Responses
from agent.protocol.lists.listing import Query
from agent.rpc.history.change_methods import ChangeMethods, interleave_by_node
from agent.system.runtime.event_log import wall_ms
from discovery.identity import id_text
from tests.agent.chain.feed_stores import ME, OTHER, copied, opened

GONE = id_text(OTHER.id)


def test_changes_of_a_departed_node_come_from_every_copy_of_its_journal(tmp_path: Path) -> None:
    now_ms, chain = wall_ms(), node_chain(OTHER.id)
    (body,) = record_bodies([Change(now_ms - 2000, "file", "/etc/old", None, "1 byte")])

    async def read() -> tuple[list[Any], list[Any]]:
        async with (
            opened(tmp_path / "theirs/chains.db", OTHER) as theirs,
            opened(tmp_path / "chains.db") as mine,
        ):
            await theirs.append(chain, CHANGES_KIND, body, at_ms=now_ms - 2000)
            await copied(theirs, mine, chain)
            methods = make_methods(mine)
            here = await methods.stored_rows(Query(since_ms=0, nodes=(GONE,)))
            newer = {**here[0], "at_ms": now_ms - 1000, "subject": "/etc/new"}
            methods.answer = {"rows": [*here, newer]}
            return here, await methods.departed_rows(Query(since_ms=0, nodes=(GONE,)), lambda change: True)

    here, found = asyncio.run(read())
    assert [row["subject"] for row in here] == ["/etc/old"], "the caller may know of the death earlier"
    assert [row["subject"] for row in found] == ["/etc/old", "/etc/new"]


class Methods(ChangeMethods):
    """Methods of a node that still sees the other one as alive. A third node gives `answer`."""

    answer: dict[str, Any]

    async def call(self, members: Any, query: Query, timeout_s: float = 1.0) -> Any:
        return Responses([(member, self.answer) for member in members])


def make_methods(store: Any) -> Methods:
    context = SimpleNamespace(id=ME.id, name="web-1", mesh="alpha")
    return Methods(
        cast(Any, context),
        cast(Any, SimpleNamespace(members={OTHER.id: SimpleNamespace(present=True)})),
        cast(Any, SimpleNamespace(live_members=lambda: [SimpleNamespace(id=3)])),
        cast(Any, None),
        cast(Any, SimpleNamespace(store=store)),
        name_of=id_text,
        host_services=cast(Any, SimpleNamespace(containers=None)),
        is_healthy=cast(Any, None),
        is_reporter=lambda: True,
    )


def test_node_with_many_changes_does_not_push_out_older_ones_of_another():
    rows = [{"node_id": "dead", "at_ms": at} for at in (1, 2)] + [
        {"node_id": "busy", "at_ms": at} for at in range(3, 9)
    ]
    assert [row["at_ms"] for row in interleave_by_node(rows)] == [8, 2, 7, 1, 6, 5, 4, 3]
