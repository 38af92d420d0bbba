"""Addresses saved over a restart: present members, and for a day the lost ones."""

from hypothesis import given
from hypothesis import strategies as st

from agent.mesh.network.peer_cache import MAX_AGE_S, PEERS_MAX, REFRESH_S, select_peers
from discovery.member import Addr

NOW = 1_800_000_000
DAY = int(MAX_AGE_S)


def at(number: int) -> Addr:
    return f"10.0.{number >> 8}.{number & 255}", 7420


def test_lost_peer_is_kept_for_a_day() -> None:
    first = select_peers({}, [at(1), at(2)], {}, NOW)
    assert first == {at(1): NOW, at(2): NOW}
    assert select_peers(first, [at(2)], {}, NOW + DAY - 1).keys() == {at(1), at(2)}
    assert select_peers(first, [at(2)], {}, NOW + DAY).keys() == {at(2)}


def test_peers_unchanged_are_rewritten_once_an_hour() -> None:
    first = select_peers({}, [at(1)], {}, NOW)
    assert select_peers(first, [at(1)], {}, NOW + REFRESH_S - 1) == first
    assert select_peers(first, [at(1)], {}, NOW + REFRESH_S) == {at(1): NOW + REFRESH_S}


def test_lost_half_of_mesh_is_not_displaced_by_other_half() -> None:
    here, there = [at(n) for n in range(500)], [at(n) for n in range(500, 1000)]
    whole = select_peers({}, [*here, *there], {}, NOW)
    split = select_peers(whole, here, dict.fromkeys(there, NOW + 60), NOW + 90)
    assert len(set(here) & split.keys()) == len(set(there) & split.keys()) == PEERS_MAX


def test_peer_time_in_future_counts_as_now() -> None:
    ahead = {at(1): NOW + 10 * DAY}
    assert select_peers(ahead, [], {}, NOW) == {at(1): NOW}


@given(
    st.dictionaries(st.integers(0, 90).map(at), st.integers(NOW - 2 * DAY, NOW + DAY), max_size=80),
    st.lists(st.integers(0, 90).map(at), max_size=80),
    st.dictionaries(st.integers(0, 90).map(at), st.integers(NOW - 2 * DAY, NOW), max_size=80),
)
def test_peers_of_any_history_stay_bounded_and_stable(
    old: dict[Addr, int], present: list[Addr], lost: dict[Addr, int]
) -> None:
    now = select_peers(old, present, lost, NOW)
    assert len(now) <= 2 * PEERS_MAX
    assert len(now.keys() & set(present)) == min(PEERS_MAX, len(set(present)))
    assert all(NOW - DAY < when <= NOW for addr, when in now.items() if addr not in present)
    assert select_peers(now, [a for a in present if a in now], {}, NOW) == now
