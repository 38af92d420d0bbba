"""Tests that every node checks an address by itself, and that an answer is one table."""

import socket

import pytest

from docs.json_keys import keys_of
from tests.fleet.harness import Fleet

pytestmark = pytest.mark.fleet


def test_every_node_says_whether_it_gets_through(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")
    fleet.converged([a, b])
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{server.getsockname()[1]}"
        rows = fleet.qd_json("reach", address, "--via", "a")
        assert [(row["node"], row["result"]) for row in rows] == [("a", "refused"), ("b", "refused")]
        assert all(row.keys() == keys_of("reach").keys() for row in rows)
        server.listen()
        done = fleet.qd("reach", address)
        assert done.returncode == 0 and "open from 2 of 2 nodes" in done.stderr
        (row,) = fleet.qd_json("reach", address, "b", "--via", "a")
        assert (row["node"], row["result"], row["address"]) == ("b", "open", "127.0.0.1")
        a.wait("reach.checked", target=address)
        b.wait("reach.checked", target=address)
    done = fleet.qd("reach", "127.0.0.1")
    assert done.returncode == 2 and "no port" in done.stderr
