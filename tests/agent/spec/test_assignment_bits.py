"""Encoding of the daemons that stay on a node, for its member record."""

from hypothesis import given
from hypothesis import strategies as st

from agent.spec.assignment_bits import HASH_BYTES, AssignmentBits
from discovery.member import MAX_KEEPS_BYTES

NAMES = st.sets(st.from_regex(r"[a-z0-9][a-z0-9._-]{0,8}", fullmatch=True), max_size=40)


@given(NAMES, NAMES)
def test_bits_are_decoded_with_the_same_names_in_any_order(names: set[str], running: set[str]) -> None:
    reported = AssignmentBits(sorted(names, reverse=True)).encode(running)
    assert AssignmentBits(sorted(names)).decode(reported) == names & running


@given(NAMES, NAMES, NAMES)
def test_running_daemons_are_decoded_beside_the_kept_ones(
    names: set[str], kept: set[str], running: set[str]
) -> None:
    bits = AssignmentBits(names)
    reported = bits.encode(kept, running)
    assert (bits.decode(reported), bits.decode_running(reported)) == (names & kept, names & running)


def test_bits_of_other_names_are_unknown_and_empty_ones_mean_none() -> None:
    ab = AssignmentBits(["a", "b"])
    assert AssignmentBits(["a", "b", "c"]).decode(ab.encode({"b"})) is None
    assert ab.decode(b"") == frozenset() == ab.decode(ab.encode({"z"}))


@given(st.binary(max_size=MAX_KEEPS_BYTES - HASH_BYTES))
def test_any_bits_decode_to_daemons_of_the_spec_or_nothing(bits: bytes) -> None:
    ab = AssignmentBits(["a", "b"])
    found = ab.decode(ab.encode({"a"})[:HASH_BYTES] + bits)
    assert found is not None and found <= {"a", "b"}


def test_bits_of_the_largest_spec_fit_a_member_record() -> None:
    names = [f"daemon-{n}" for n in range(1000)]
    bits = AssignmentBits(names)
    assert len(bits.encode(names, names)) <= MAX_KEEPS_BYTES
    assert bits.decode_running(bits.encode(names, names)) == frozenset(bits.limit_running(names)) == set()
