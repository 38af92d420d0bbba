"""Tests which ports of a host the checks of a spec cover."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from agent.checks.port_coverage import checked_here, is_covered
from agent.checks.suggester import Suggester
from agent.host.services.listeners import Listener
from agent.protocol.lists.checks import HostResult
from agent.spec.spec_file import CheckSpec
from discovery.identity import id_text

ME: Any = SimpleNamespace(
    id=1, name="web-1", kind="compute", tags={}, workstation=False, addrs=[("10.0.0.5", 1), ("192.0.2.5", 1)]
)
OWN = {"127.0.0.1", "10.0.0.5", "172.17.0.1"}


@pytest.mark.parametrize(
    ("url", "on", "seen", "bound", "covered"),
    [
        ("http://10.0.0.5/health", "node=web-2", None, "0.0.0.0", True),
        ("http://10.0.0.5/", "", None, "127.0.0.1", False),
        ("http://10.0.0.6/", "", None, "0.0.0.0", False),
        ("https://10.0.0.5/", "", None, "0.0.0.0", False),
        ("http://192.0.2.5/", "", None, "10.0.0.5", True),
        ("tcp://localhost:80", "node=web-1", None, "::1", True),
        ("tcp://127.0.0.1:80", "node=web-2", None, "0.0.0.0", False),
        ("tcp://172.17.0.1:80", "node=web-2", None, "172.17.0.1", False),
        ("tcp://172.17.0.1:80", "node=web-1", None, "172.17.0.1", True),
        ("http://shop.example.org/", "", (2, "10.0.0.5"), "::", True),
        ("http://web-2/", "", (2, "127.0.1.1"), "::", False),
        ("http://web-1/", "", (1, "127.0.1.1"), "::", True),
        ("ping://10.0.0.5", "", None, "::", False),
        (None, "", None, "::", False),
    ],
)
def test_check_covers_the_port_that_it_reaches_on_this_host(
    url: str | None, on: str, seen: tuple[int, str] | None, bound: str, covered: bool
) -> None:
    results = [HostResult(node="", ok=True, node_id=id_text(seen[0]), address=seen[1])] if seen else []
    checked = checked_here(CheckSpec(name="a", url=url, on=on), results, ME, OWN)
    assert is_covered(Listener("nginx.service", 80, (bound,)), checked, OWN) == covered


def test_no_port_is_tried_unless_the_query_asks_for_it() -> None:
    host = SimpleNamespace(record=SimpleNamespace(is_host=True))
    coverage: Any = SimpleNamespace(swim=SimpleNamespace(local=host))  # has no services to read ports from
    query: Any = SimpleNamespace(refresh=False, all=True)
    assert not asyncio.run(Suggester(coverage).report(query)).rows
