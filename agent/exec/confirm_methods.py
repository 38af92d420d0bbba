"""Methods `unconfirmed` and `own_unconfirmed`: changes that are undone unless somebody confirms them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from agent.core.node_context import NodeContext
from agent.core.ops.message import role_suffices
from agent.core.rights import HOME, OPERATE
from agent.rpc.fanout import Fanout, node_fields
from discovery.identity import id_text
from discovery.links import Handler, Link

Rows = list[dict[str, Any]]
ROW_KEYS = ("id", "op", "what", "by", "fingerprint", "age_ms", "left_ms")


class ConfirmMethods:
    """Serves both methods. `sources` return the changes of this node that wait."""

    def __init__(self, context: NodeContext, fanout: Fanout, sources: Sequence[Callable[[], Rows]]) -> None:
        self._context = context
        self._fanout = fanout
        self._sources = sources

    def methods(self) -> dict[str, Handler]:
        return {
            "unconfirmed": self.unconfirmed,
            "own_unconfirmed": self.own_unconfirmed,
        }

    async def own_unconfirmed(self, link: Link, params: Any) -> Any:
        """Returns `{"rows"}`: the changes of this node."""
        return {"rows": [row for rows in self._sources for row in rows()]}

    async def unconfirmed(self, link: Link, params: Any) -> Any:
        """Returns `{"rows", "silent"}`: the changes of all live nodes of this mesh, a row for each node. A login with role
        observe gets no `what`, because it may be a command line."""
        me, login = self._context, link.login
        rows = [
            {"node": me.name, "node_id": id_text(me.id), "mesh": me.mesh, **row}
            for row in (await self.own_unconfirmed(link, params))["rows"]
        ]
        answers = await self._fanout.ask(self._fanout.live_members(), "own_unconfirmed", {})
        rows += [{**node_fields(m), **{key: row.get(key) for key in ROW_KEYS}} for m, row in answers.rows()]
        if login.kind != HOME and not role_suffices(login.role, OPERATE):
            rows = [{**row, "what": None} for row in rows]
        return {"rows": rows, **answers.missing.fields(old_is_silent=False)}  # nothing waits on old ones
