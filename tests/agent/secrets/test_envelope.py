"""Tests that only the addressed node reads a value, and that its digest tells nothing about it."""

import hashlib
import random

import pytest

from agent.secrets.envelope import digest_of, readdress, seal, unseal
from discovery.errors import RemoteError
from discovery.identity import Identity

A, B = (Identity.from_seed(bytes([n]) * 32) for n in (1, 2))


def test_value_passed_from_node_to_node_keeps_its_digest_and_opens_only_there(rng: random.Random) -> None:
    value, holder = rng.randbytes(8192), A
    envelope = seal(value, holder.pub)
    digest = digest_of(envelope)
    for _ in range(20):
        other = Identity.from_seed(rng.randbytes(32))
        envelope = readdress(envelope, holder, other.pub)
        assert (unseal(envelope, other), digest_of(envelope)) == (value, digest)
        with pytest.raises(RemoteError):
            unseal(envelope, holder)
        holder = other


def test_same_value_has_another_digest_each_time() -> None:
    one, two = seal(b"hunter2", A.pub), seal(b"hunter2", A.pub)
    assert len({digest_of(one), digest_of(two), hashlib.sha256(b"hunter2").hexdigest()}) == 3
    assert b"hunter2" not in one


def test_damaged_short_or_long_envelope_is_refused() -> None:
    whole = seal(b"hunter2", A.pub)
    flipped = [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(len(whole))]
    for envelope in (
        *flipped,
        *(whole[:at] for at in range(len(whole))),
        bytes(200),
        seal(bytes(8193), A.pub),
    ):
        with pytest.raises(RemoteError):
            unseal(envelope, A)
