"""Who is away: by what nodes know of each other, in whatever order they heard it."""

import random
from typing import Any

import msgspec
import pytest

from agent.chain.admin.admin_state import Ended
from agent.mesh.inventory.inventory_entry import (
    FORGOTTEN_GRACE_MS,
    DepartedNode,
    Entry,
    HostCard,
    KnownNode,
    away_entries,
    is_expected_away,
    is_outdated,
    merge_entries,
    read_entry,
    replaced_nodes,
    sign_card,
    with_dead_flag,
)
from discovery.errors import RemoteError
from discovery.host_facts import HostFacts
from discovery.identity import Identity, verify
from discovery.lifecycle import Evidence, State
from discovery.member import Record, seal_record

NOW_MS = 1_800_000_000_000
KEYS = [Identity.from_seed(bytes([n]) * 32) for n in range(1, 5)]


def entry(
    key: Identity = KEYS[0],
    *,
    life: int = 1,
    gone: DepartedNode | None = None,
    host: str | None = None,
    start_ms: int = NOW_MS,
    met_ms: int = NOW_MS,
    **changes: Any,
) -> Entry:
    fields: dict[str, Any] = {"mesh": "alpha", "name": "web", "kind": "compute", "addrs": [], **changes}
    record = Record(pub=key.pub, incarnation=life, version=1, state=State.ALIVE, **fields)
    card = (
        None
        if host is None
        else sign_card(HostCard(start_ms, HostFacts(host, "Debian GNU/Linux 12", 5)), key.sign)
    )
    return read_entry(KnownNode(seal_record(record, key.sign), met_ms, gone, card), "alpha", verify)


def left(at_ms: int = NOW_MS) -> DepartedNode:
    return DepartedNode(Evidence.LEFT, at_ms)


def test_node_that_went_is_away_until_it_is_there_again() -> None:
    one, other = entry(gone=left()), entry(KEYS[1], name="db")
    assert away_entries([one, other], {other.id}, {}) == [one]
    assert away_entries([one, other], {one.id, other.id}, {}) == []


def test_console_is_never_missed() -> None:
    assert away_entries([entry(kind="console", gone=left())], (), {}) == []


def test_killed_node_is_not_missed_but_its_next_life_is() -> None:
    killed = Ended(NOW_MS + 50)
    assert is_expected_away(entry(host="a", start_ms=NOW_MS, gone=left()), killed)
    assert not is_expected_away(entry(host="a", life=2, start_ms=NOW_MS + 51, gone=left()), killed)
    assert is_expected_away(entry(met_ms=NOW_MS, gone=left()), killed), (
        "without a card, the first sighting counts"
    )


def test_forgotten_node_stays_so_whatever_a_host_that_was_off_still_keeps_of_it() -> None:
    forgotten = Ended(NOW_MS, incarnation=3)
    for life in (1, 2, 3):
        assert is_expected_away(
            entry(life=life, gone=DepartedNode(Evidence.SILENT, NOW_MS + 60_000)), forgotten
        )
    assert not is_expected_away(entry(life=4, gone=left()), forgotten), "it was back, and went again"
    assert not is_expected_away(entry(life=3, gone=left(NOW_MS + FORGOTTEN_GRACE_MS + 1)), forgotten)


def test_host_set_up_anew_is_back_under_its_new_id_but_a_neighbour_on_it_is_not() -> None:
    old = entry(KEYS[0], host="web1", start_ms=NOW_MS, gone=left())
    new = entry(KEYS[1], host="web1", start_ms=NOW_MS + 9)
    neighbour = entry(KEYS[2], host="web1", start_ms=NOW_MS + 9, name="other")
    assert away_entries([old, new], {new.id}, {}) == []
    assert away_entries([old, neighbour], {neighbour.id}, {}) == [old]


def test_any_number_of_nodes_come_to_the_same_in_any_order(rng: random.Random) -> None:
    ends = [
        None,
        DepartedNode(Evidence.SILENT, NOW_MS),
        DepartedNode(Evidence.EXITED, NOW_MS + 3, ["db"]),
        left(NOW_MS + 5),
    ]
    known = [
        entry(life=life, gone=gone, host=host, start_ms=NOW_MS + life)
        for life in (1, 2, 3)
        for gone in ends
        for host in (None, "web1")
    ]
    results = set()
    for _ in range(40):
        some = rng.sample(known, len(known))
        held = some[0]
        for heard in some[1:]:
            if is_outdated(held.stamp, heard.stamp):
                held = merge_entries(held, heard)
        results.add(held.stamp)
        assert all(not is_outdated(held.stamp, each.stamp) for each in known)
    assert results == {(3, 3, NOW_MS + 3)}


def test_word_that_its_node_did_not_sign_is_refused() -> None:
    true = entry(host="web1")
    card = sign_card(HostCard(NOW_MS, HostFacts("bank")), KEYS[1].sign)
    with pytest.raises(RemoteError, match="another key"):
        read_entry(msgspec.structs.replace(true.known, card=card), "alpha", verify)
    with pytest.raises(RemoteError, match="another mesh"):
        read_entry(true.known, "beta", verify)


@pytest.mark.parametrize(
    ("gone", "changes", "dead_after_s"),
    [
        (left(), {"back_within_s": 180}, 180),
        (left(), {"back_within_s": 0}, None),
        (left(), {}, None),
        (left(), {"back_within_s": 180, "workstation": True}, None),
        (DepartedNode(Evidence.SILENT, NOW_MS, ["db"]), {"back_within_s": 180}, 0),
        (DepartedNode(Evidence.EXITED, NOW_MS, ["db"]), {"back_within_s": 0}, 0),
        (DepartedNode(Evidence.SILENT, NOW_MS, ["db"]), {"back_within_s": 180, "workstation": True}, None),
        (DepartedNode(Evidence.SILENT, NOW_MS), {"back_within_s": 180}, 60 + 180),
        (DepartedNode(Evidence.SILENT, NOW_MS), {"back_within_s": 0}, None),
        (DepartedNode(Evidence.SILENT, NOW_MS, ["db"]), {"back_within_s": 0}, None),
        (DepartedNode(Evidence.SILENT, NOW_MS), {}, 0),
    ],
    ids=[
        "shut down",
        "taken out",
        "left without announcing a return",
        "workstation off",
        "seen to die",
        "seen to die although never missed when off",
        "workstation asleep",
        "went while all others were off",
        "never missed and went while all others were off",
        "suspended",
        "announced no return, and went while all others were off",
    ],
)
def test_node_away_counts_as_dead_from_the_time_that_its_goodbye_allows(
    gone: DepartedNode, changes: dict[str, Any], dead_after_s: int | None
) -> None:
    """The node that judges started 60 s after the other one had gone."""
    away, start_ms = entry(gone=gone, **changes), NOW_MS + 60_000
    if dead_after_s is None:
        assert not with_dead_flag(away, NOW_MS + 10**10, start_ms).dead
    else:
        due_ms = NOW_MS + dead_after_s * 1000
        assert with_dead_flag(away, due_ms, start_ms).dead
        assert not with_dead_flag(away, due_ms - 1, start_ms).dead


def test_newest_node_of_a_name_and_hostname_replaces_all_others() -> None:
    first, second, third = (entry(KEYS[n], host="web", start_ms=NOW_MS + n) for n in range(3))
    assert replaced_nodes([third, first, second, entry(KEYS[3], host="other")]) == {first.id, second.id}
