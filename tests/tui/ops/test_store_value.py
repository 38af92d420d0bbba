"""Tests of which nodes get the value of a secret."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agent.chain.admin.membership import Membership
from discovery.errors import RemoteError
from discovery.identity import Identity, id_text
from tui.ops.sender import Target
from tui.ops.store_value import _fetch_public_key, admitted_holders

FULL, LIMITED, UNSIGNED, REMOVED = "a1" * 8, "b1" * 8, "c1" * 8, "d1" * 8


@pytest.mark.parametrize(
    ("agent", "verb", "holders"),
    [
        (FULL, "set_secret", [FULL, UNSIGNED]),
        (FULL, "add_contact", [FULL, LIMITED, UNSIGNED]),
        (LIMITED, "set_secret", [FULL]),
    ],
)
def test_value_goes_only_to_nodes_that_were_admitted_for_it(agent, verb, holders):
    members = {FULL: Membership(b"a", "full", True), LIMITED: Membership(b"b", "limited", False)}
    access = SimpleNamespace(state=SimpleNamespace(members=members, removed={REMOVED: 1}))
    may_receive = admitted_holders(access, agent, verb)
    assert list(filter(may_receive, (FULL, LIMITED, UNSIGNED, REMOVED))) == holders


def test_key_that_a_relay_has_substituted_is_refused():
    host = Identity.generate()

    def fetch(key: bytes) -> bytes:
        relay = SimpleNamespace(name="relay", challenge=AsyncMock(return_value={"key": key.hex()}))
        return asyncio.run(_fetch_public_key(Target(id_text(host.id), "web", "alpha", "alive", None, relay)))

    assert fetch(host.pub) == host.pub
    with pytest.raises(RemoteError, match="doesn't belong to web"):
        fetch(Identity.generate().pub)
