"""Which hosts the sender of alerts has to ask again."""

from types import SimpleNamespace

import pytest

from agent.protocol.lists.listing import UNREAD
from agent.protocol.lists.services import SERVICES
from agent.rpc.cached_responses import SETTLE_S, TTL_S, ResponseCache

UNIT = {"name": "a.service", "kind": "unit", "state": "running", "since_ms": 1000}
WELL = {"rows": [UNIT]}
NOW = 1000.0


def host(number=1, received=0.0):
    return SimpleNamespace(id=number, change_key=("alive",), received=received)


def kept(*answers):
    found = ResponseCache(SERVICES)
    found.store(answers, NOW)
    return found


def test_only_the_host_with_news_is_asked_and_rows_of_the_other_grow_older():
    quiet, changed = host(1), host(2)
    answers = kept((quiet, WELL), (changed, WELL))
    changed.change_key = ("alive", "a unit has failed")
    assert answers.lookup([quiet, changed], NOW + 60) == (
        [changed],
        [(quiet, {"rows": [UNIT | {"since_ms": 61_000}]})],
    )


def test_quiet_host_is_asked_after_a_while_all_the_same():
    assert kept((host(), WELL)).lookup([host()], NOW + TTL_S) == ([host()], [])


@pytest.mark.parametrize(
    ("member", "answer"),
    [
        (host(), {"rows": [UNIT | {"state": "failed"}]}),
        (host(), WELL | {UNREAD: [{"source": "docker", "reason": "no answer"}]}),
        (host(received=NOW - SETTLE_S + 1), WELL),
    ],
    ids=["trouble", "a source that was not read", "fresh news"],
)
def test_answer_that_may_change_unannounced_is_not_kept(member, answer):
    assert kept((member, answer)).lookup([member], NOW + 1) == ([member], [])
