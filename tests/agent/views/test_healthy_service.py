"""The overview's shortcut for healthy services must never hide a problem."""

from itertools import product

from agent.protocol.lists.daemons import DAEMONS, AnyService, is_healthy_service
from agent.protocol.lists.problem import Rank

VARIANTS = {
    "state": ("running", "failed", "restarting", "crash_looping", None),
    "health": (None, "healthy", "degraded", "unhealthy"),
    "last_error": (None, "disk full"),
    "failing": (None, True),
    "wanted": (None, 2),
    "restarts": (0, "invalid"),
}


def test_shortcut_agrees_with_the_full_evaluation() -> None:
    shortcuts = 0
    for values in product(*VARIANTS.values()):
        row = {
            "name": "web",
            "node": "a",
            "node_id": "1",
            "mesh": "lab",
            **dict(zip(VARIANTS, values, strict=True)),
        }
        if is_healthy_service(AnyService.decode(row)):
            shortcuts += 1
            assert [problem.rank for problem in DAEMONS.problems(row)] == [Rank.HEALTHY]
    assert shortcuts
