"""A real Fanout over nodes whose answers a test gives."""

from collections.abc import Awaitable, Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

from agent.mesh.federation.fanout import Fanout


class FanoutOver(Fanout):
    """`answer(member, method, request)` returns the answer of a node, or raises as a link does."""

    def __init__(self, members: Sequence[Any], answer: Callable[[Any, str, Any], Awaitable[Any]]) -> None:
        async def call(member: Any, method: Any, request: Any, timeout_s: float) -> Any:
            return await answer(member, method, request), "direct"

        super().__init__(cast(Any, None), cast(Any, None), cast(Any, SimpleNamespace(call=call)))
        self.members = members

    def is_cut_off(self) -> bool:
        return False

    def away_notes(self, lacks: str, mesh: str | None, nodes: Any = None) -> list[Any]:
        return []

    def live_members(self) -> list[Any]:
        return list(self.members)

    async def live_nodes(self, mesh: str | None = None) -> list[Any]:
        return self.live_members()
