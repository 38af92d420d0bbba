"""The admin chain as every node folds it: one state of one set of records, whatever way they came."""

import hashlib
import itertools
import random
from functools import cache
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.chain.admin.access_state import AccessState
from agent.chain.admin.admin_fold import FOLD_VERSION, AdminFold, AuthorityCheck, Checkpoint, fits
from agent.chain.admin.admin_record import OP, OWN, RESULT, AdminEvent, own_body, result_body
from agent.chain.admin.admin_rules import check_verbs
from agent.chain.admin.admin_state import AdminState, Planned, genesis_roster, parse_grant
from agent.chain.hlc import Position, Stamp, stamp_after
from agent.chain.verify import FORK_GAP
from agent.protocol.ops.message import VERBS, Verb, build_op, new_ulid
from discovery.errors import LocalError
from discovery.identity import Identity, id_text
from tests.agent.chain.chain_records import (
    GENESIS,
    MESH,
    NODES,
    NOW_MS,
    OPS1,
    OPS2,
    STRANGER,
    access_of,
    body_of,
    event,
    fingerprint,
    folded,
    line,
    mesh_op,
    node_op,
)

A, B, C = NODES[:3]
LATER = NOW_MS + 3_600_000


def place(event_: AdminEvent) -> list[object]:
    """A position as a revocation names it."""
    wall_ms, counter, node, number = event_.position
    return [wall_ms, counter, id_text(node), number]


def drain(number: int, after_ms: int, signer: Identity = OPS1, target: Identity = C, commits: Identity = A):
    message = node_op("drain", number, target, NOW_MS + after_ms)
    return event(commits, number, Stamp(NOW_MS + after_ms, 0), body_of(message, signer))


def revoke(
    number: int, after_ms: int, whom: Identity, last=None, signer: Identity = OPS1, commits: Identity = A
):
    args = {"fingerprint": fingerprint(whom), "last": last}
    message = mesh_op("revoke_operator", args, number, commits, NOW_MS + after_ms)
    return event(commits, number, Stamp(NOW_MS + after_ms, 0), body_of(message, signer))


def grant(number: int, after_ms: int, text: str, signer: Identity = OPS1, commits: Identity = A):
    message = mesh_op("grant_operator", {"line": text}, number, commits, NOW_MS + after_ms)
    return event(commits, number, Stamp(NOW_MS + after_ms, 0), body_of(message, signer))


def verdicts(fold: AdminFold) -> list[str | None]:
    return [verdict and verdict.code for _, verdict in fold.verdicts()]


def test_desired_state_of_a_node_follows_the_ops_in_their_order() -> None:
    def op(verb: str, number: int, **more):
        message = node_op(verb, number, C, NOW_MS + number, **more)
        return event(C, number, Stamp(NOW_MS + number, 0), body_of(message, OPS1, "ops1"))

    events = [
        op("cordon", 1),
        op("drain", 2, deadline_ms=9000),
        op("maintenance_enter", 3, deadline_ms=60_000),
    ]
    want = folded(events).state.desired(id_text(C.id))
    assert want.cordoned and want.drain is not None and want.maintenance
    assert (want.drain.deadline_ms, want.drain.by, want.maintenance_deadline_ms) == (9000, "ops1", 60_000)
    want = folded([*events, op("resume", 4), op("maintenance_exit", 5)]).state.desired(id_text(C.id))
    assert want.cordoned and want.drain is None and not want.maintenance
    assert not folded([*events, op("uncordon", 6)]).state.desired(id_text(C.id)).cordoned
    assert folded([]).state.desired(id_text(C.id)).maintenance_state == "active"


def test_who_began_a_cordon_drain_or_maintenance_is_known_until_its_end() -> None:
    def op(verb: str, number: int, **fields: str | int) -> AdminEvent:
        message = node_op(verb, number, C, NOW_MS + number, fields=fields)
        return event(C, number, Stamp(NOW_MS + number, 0), body_of(message, OPS1, "ops1"))

    begun = [
        op("cordon", 1, reason="new disk"),
        op("drain", 2),
        op("maintenance_enter", 3, reason="kernel", for_ms=50),
    ]
    assert folded(begun).state.desired(id_text(C.id)).planned == {
        "cordon": Planned("ops1", NOW_MS + 1, "new disk"),
        "drain": Planned("ops1", NOW_MS + 2),
        "maintenance": Planned("ops1", NOW_MS + 3, "kernel", NOW_MS + 53),
    }
    ended = [*begun, op("resume", 4), op("maintenance_exit", 5)]
    assert folded(ended).state.desired(id_text(C.id)).planned.keys() == {"cordon"}
    assert folded([*ended, op("uncordon", 6)]).state.desired(id_text(C.id)).planned == {}


def test_stopped_service_stays_so_on_that_node_until_it_is_started_or_restarted_by_name() -> None:
    def op(verb: str, number: int, name: str):
        message = node_op(verb, number, C, NOW_MS + number, fields={"name": name})
        return event(C, number, Stamp(NOW_MS + number, 0), body_of(message, OPS1, "ops1"))

    events = [op("stop", 1, "web"), op("stop", 2, "daemon:db"), op("stop", 3, "unit:nginx.service")]
    assert folded(events).state.desired(id_text(C.id)).stopped == {
        "web": "ops1",
        "db": "ops1",
        "unit:nginx.service": "ops1",
    }
    events += [op("start", 4, "daemon:web"), op("restart", 5, "db")]
    assert folded(events).state.desired(id_text(C.id)).stopped == {"unit:nginx.service": "ops1"}
    assert folded(events).state.desired(id_text(B.id)).stopped == {}


def test_node_tells_how_far_its_own_maintenance_is_and_nothing_of_others() -> None:
    body = own_body("maintenance", state="drain_failed", reason="2 replicas left")
    own = event(C, 1, Stamp(NOW_MS, 0), body, OWN)
    odd = event(B, 1, Stamp(NOW_MS, 0), own_body("cordon", target=id_text(C.id)), OWN)
    fold = folded([own, odd])
    assert fold.state.desired(id_text(C.id)).maintenance_state == "drain_failed"
    assert fold.state.desired(id_text(C.id)).maintenance_reason == "2 replicas left"
    assert sorted(map(str, verdicts(fold))) == ["None", "malformed"]
    assert id_text(B.id) not in fold.state.nodes


def test_spec_of_the_latest_position_is_in_force_whatever_came_last() -> None:
    def spec(content: bytes, number: int, commits: Identity) -> AdminEvent:
        args = {"sha256": hashlib.sha256(content).hexdigest()}
        message = mesh_op("apply", args, number, commits, NOW_MS + number)
        body = body_of(message, OPS1, content=content)
        return event(commits, number, Stamp(NOW_MS + number, 0), body)

    first, second = spec(b"one", 1, A), spec(b"two", 2, B)
    fold = folded([second])
    fold.add([first])
    state = fold.advance()
    assert state.spec is not None and state.spec.sha256 == hashlib.sha256(b"two").hexdigest()
    altered = body_of(
        mesh_op("apply", {"sha256": hashlib.sha256(b"three").hexdigest()}, 3, A, NOW_MS + 3),
        OPS1,
        content=b"four",
    )
    fold.add([event(A, 3, Stamp(NOW_MS + 3, 0), altered)])
    assert fold.advance().spec == state.spec
    assert verdicts(fold)[-1] == "malformed"


@pytest.mark.parametrize(
    ("make", "code"),
    [
        (lambda: drain(1, 0, STRANGER), "unknown_key"),
        (lambda: event(A, 1, Stamp(NOW_MS + 200_000, 0), body_of(node_op("drain", 1, C), OPS1)), "expired"),
        (lambda: event(A, 1, Stamp(NOW_MS - 100_000, 0), body_of(node_op("drain", 1, C), OPS1)), "not_yet"),
        (lambda: grant(1, 0, "not a key"), "not_accepted"),
        (
            lambda: event(
                B,
                1,
                Stamp(NOW_MS, 0),
                body_of(mesh_op("grant_operator", {"line": line(STRANGER, "c")}, 1, A), OPS1),
            ),
            "wrong_target",
        ),
        (
            lambda: event(
                A,
                1,
                Stamp(NOW_MS, 0),
                body_of(mesh_op("grant_operator", {"line": line(STRANGER, "c")}, 1, A, mesh="beta"), OPS1),
            ),
            "wrong_mesh",
        ),
        (
            lambda: event(A, 1, Stamp(NOW_MS, 0), {**body_of(node_op("drain", 1, C), OPS1), "verb": "kill"}),
            "malformed",
        ),
        (
            lambda: event(
                A, 1, Stamp(NOW_MS, 0), {**body_of(node_op("drain", 1, C), OPS1), "message": b'{"v":1}'}
            ),
            "bad_signature",
        ),
        (lambda: event(A, 1, Stamp(NOW_MS, 0), {"x": 1}), "malformed"),
        (lambda: event(A, 1, Stamp(NOW_MS, 0), {}, "admin.other"), "unsupported"),
    ],
)
def test_record_that_must_not_count_is_void_with_its_reason(make, code: str) -> None:
    fold = folded([make()])
    assert verdicts(fold) == [code]
    assert fold.state == folded([]).state


def test_op_that_its_own_host_let_in_counts_there_and_nowhere_else() -> None:
    there = drain(1, 0, STRANGER, target=C, commits=C)
    elsewhere = drain(2, 1, STRANGER, target=B, commits=C)
    fold = folded([there, elsewhere])
    assert verdicts(fold) == [None, "unknown_key"]
    assert fold.state.desired(id_text(C.id)).drain is not None


def test_granted_operator_counts_from_the_grant_on_with_its_role() -> None:
    operate = line(STRANGER, "ops3", "operate")
    fold = folded(
        [
            drain(1, 1, STRANGER),
            grant(2, 5, operate),
            drain(3, 9, STRANGER),
            grant(4, 10, line(C, "x"), STRANGER),
        ]
    )
    assert verdicts(fold) == ["unknown_key", None, None, "not_accepted"]
    assert fold.state.roster[fingerprint(STRANGER)].by == "ops1"


def test_revocation_voids_what_lies_beyond_the_record_it_names_even_before_itself() -> None:
    seen, unseen = drain(1, 10, OPS2, target=B), drain(1, 20, OPS2, target=C, commits=B)
    cut = revoke(2, 50, OPS2, place(seen))
    after = drain(2, 60, OPS2, target=A, commits=B)
    for order in ([seen, unseen, cut, after], [after, cut, unseen, seen], [seen, cut, after, unseen]):
        fold = folded()
        for each in order:
            if each is cut:
                fold.use_access(access_of([cut]).state)
            fold.add([each])
            fold.advance()
        assert verdicts(fold) == [None, "revoked", None, "revoked"]
        assert set(fold.state.nodes) == {id_text(B.id)}
        assert fingerprint(OPS2) not in fold.state.roster


def test_revocation_takes_back_what_the_key_had_granted_beyond_the_cut() -> None:
    granted = grant(1, 10, line(STRANGER, "ops3"), OPS2)
    used = drain(2, 20, STRANGER)
    fold = folded([granted, used])
    assert verdicts(fold) == [None, None]
    cut = revoke(1, 30, OPS2, [NOW_MS, 0, "0" * 16, 0], commits=B)
    fold.use_access(access_of([granted, cut]).state)
    fold.add([cut])
    fold.advance()
    assert verdicts(fold) == ["revoked", "unknown_key", None]


def test_counter_revocation_with_an_earlier_position_is_void() -> None:
    nothing = [NOW_MS, 0, "0" * 16, 0]
    thiefs = revoke(1, 10, OPS1, nothing, OPS2, A)
    owners = revoke(1, 20, OPS2, nothing, OPS1, B)
    fold = folded([owners])
    fold.add([thiefs, drain(2, 30)])
    assert fold.advance().roster.keys() == {fingerprint(OPS1)}
    assert verdicts(fold) == ["revoked", None, None]


def test_grant_that_only_the_access_set_has_counts_from_its_date() -> None:
    fold = folded([drain(1, 1, STRANGER), drain(3, 9, STRANGER)])
    fold.use_access(access_of([grant(2, 5, line(STRANGER, "ops3"))]).state)
    assert fold.advance().desired(id_text(C.id)).drain is not None
    assert verdicts(fold) == ["unknown_key", None]


def test_demotion_leaves_earlier_records_valid() -> None:
    fold = folded([drain(1, 1, OPS2), grant(2, 5, line(OPS2, "ops2", "observe")), drain(3, 9, OPS2)])
    assert verdicts(fold) == [None, None, "role"]


def test_key_that_revokes_itself_is_in_the_roster_no_more_whatever_it_makes_void() -> None:
    kept, gone = drain(1, 10, OPS2, B), drain(2, 20, OPS2, C)
    for last, reported in ((place(kept), [None, "revoked", None]), (place(gone), [None, None, None])):
        fold = folded([kept, gone, revoke(3, 30, OPS2, last, OPS2)])
        assert verdicts(fold) == reported
        assert fingerprint(OPS2) not in fold.state.roster and fingerprint(OPS2) in fold.state.cuts


def test_last_valid_record_of_a_revoked_key_stays_valid_under_the_number_of_its_copy() -> None:
    kept = drain(1, 10, OPS2, B)
    copy = msgspec.structs.replace(kept, position=kept.position._replace(number=FORK_GAP + 2))
    assert verdicts(folded([copy, revoke(3, 30, OPS2, place(kept), OPS1)])) == [None, None]


def test_same_op_committed_by_two_nodes_counts_once() -> None:
    message = node_op("kill", 1, C)
    fold = folded([event(n, 1, Stamp(NOW_MS + i, 0), body_of(message, OPS1)) for i, n in enumerate((A, B))])
    assert verdicts(fold) == [None, "op_id_reused"]


def spec(
    content: str,
    number: int,
    at_ms: int,
    commits: Identity,
    *,
    base: AdminEvent | None = None,
    after: AdminEvent | None = None,
) -> AdminEvent:
    """A spec dated `at_ms`, made in sight of `base`, by a node that knew of `after`."""
    args = {"sha256": hashlib.sha256(content.encode()).hexdigest(), "base": base.op_id if base else ""}
    body = body_of(mesh_op("apply", args, number, commits, at_ms), OPS1, content=content.encode())
    if after is not None:
        body["after"] = list(stamp_after(after.position))
    return event(commits, number, Stamp(at_ms, 0), body)


def test_what_is_applied_later_wins_whatever_the_clocks_said() -> None:
    ahead = spec("ahead", 1, LATER, A)
    right = spec("right", 2, NOW_MS, B, base=ahead, after=ahead)
    behind_ = spec("behind", 3, NOW_MS - 3_600_000, C, base=right, after=right)
    for count, order in itertools.product((1, 2, 3), itertools.permutations((ahead, right, behind_))):
        fold = folded([])
        for each in [each for each in order if each in (ahead, right, behind_)[:count]]:
            fold.add([each])
            fold.advance()
        last = (ahead, right, behind_)[count - 1]
        assert fold.state.spec is not None and fold.state.spec.op_id == last.op_id
        assert verdicts(fold) == [None] * count and fold.state.unseen == {}


def test_spec_of_a_clock_set_back_counts_though_the_released_build_noted_no_place() -> None:
    ahead = spec("ahead", 1, LATER, A)
    later = spec("later", 2, NOW_MS, A, base=ahead)
    for order in ([ahead, later], [later, ahead]):
        state = folded(order).state
        assert state.spec is not None and state.spec.op_id == later.op_id
        assert [each.op_id for each in state.specs] == [ahead.op_id, later.op_id]


@pytest.mark.parametrize(("limit", "left"), [(1000, 60), (50, 50)])
def test_specs_are_dropped_by_their_number_and_never_by_a_clock(monkeypatch, limit: int, left: int) -> None:
    monkeypatch.setattr("agent.chain.admin.admin_rules.SPECS_MAX", limit)
    specs = [spec(f"{n}", n, NOW_MS + n, A) for n in range(1, 60)]
    specs.append(spec("ten years ahead", 60, NOW_MS + 3650 * 86_400_000, A))
    state = folded(specs).state
    assert [each.op_id for each in state.specs] == [each.op_id for each in specs[-left:]]
    assert state.spec == state.specs[-1]


def test_record_stands_behind_another_or_at_its_date_and_nowhere_further() -> None:
    far = spec("far", 1, LATER, A)
    forged = spec("forged", 2, NOW_MS, B, after=event(C, 9, Stamp(2**50, 0), body_of(drain_of(9), OPS1)))
    fold = folded([far, forged])
    assert verdicts(fold) == [None, "out_of_place"] and fold.state.spec.op_id == far.op_id
    greatest = event(C, 9, Stamp(2**53 - 1, 2**53 - 1), body_of(drain_of(9), OPS1))
    assert spec("next", 3, NOW_MS, B, after=greatest).position > greatest.position


def drain_of(number: int) -> bytes:
    return node_op("drain", number, C)


def test_specs_applied_in_two_parts_of_the_mesh_are_noted_and_the_later_one_counts() -> None:
    first = spec("first", 1, NOW_MS, A)
    here, there = spec("here", 2, NOW_MS + 10, A, base=first), spec("there", 3, NOW_MS + 20, B, base=first)
    after = spec("after", 4, NOW_MS + 30, B, base=there)
    for order in itertools.permutations((first, here, there, after)):
        state = folded(order).state
        assert state.unseen == {here.op_id: there.op_id}
        assert state.spec is not None and state.spec.op_id == after.op_id


def test_commit_is_refused_for_the_reason_for_which_it_would_be_void() -> None:
    fold = folded([])
    assert fold.refusal(drain(1, 0), NOW_MS) is None
    unknown = fold.refusal(drain(1, 0, STRANGER), NOW_MS)
    assert unknown is not None and unknown.code == "unknown_key" and "no role" in unknown.sentence
    year_ms = 365 * 86_400_000
    message = node_op("cordon", 7, C, NOW_MS + year_ms)
    early = fold.refusal(event(C, 1, Stamp(NOW_MS, 0), body_of(message, OPS1)), NOW_MS)
    assert early is not None and early.code == "not_yet" and "ahead" in early.sentence
    assert fold.state == folded([]).state


@pytest.mark.parametrize(("host_days", "operator_days"), [(-300, 0), (300, 0), (0, -300), (0, 300)])
def test_planned_end_is_right_whichever_clock_was_wrong(host_days: int, operator_days: int) -> None:
    host_ms, operator_ms = (NOW_MS + days * 86_400_000 for days in (host_days, operator_days))
    about = {"mesh": MESH, "target": id_text(C.id), "nonce": "0" * 32, "fields": {"for_ms": 3_600_000}}
    message = build_op("cordon", op_id=new_ulid(operator_ms, bytes(10)), now_ms=host_ms, **about)
    fold = folded([event(C, 1, Stamp(host_ms, 0), body_of(message, OPS1))])
    planned = fold.state.desired(id_text(C.id)).planned["cordon"].as_of(NOW_MS + 60_000)
    assert (planned.at_ms, planned.until_ms) == (NOW_MS, NOW_MS + 3_600_000)


def test_verb_that_the_fold_cannot_apply_fails_at_import_with_the_place_to_add_it() -> None:
    with pytest.raises(
        LocalError, match=r"'pause' .* _DESIRED in agent/chain/admin/admin_rules.py, .* once=True"
    ):
        check_verbs({**VERBS, "pause": Verb("pause", "operate")})
    check_verbs({**VERBS, "pause": Verb("pause", "operate", once=True)})


def test_append_op_on_the_admin_chain_is_void() -> None:
    message = mesh_op("append", {"chain": "notes", "sha256": "0" * 64}, 1, A)
    fold = folded()
    fold.add([event(A, 1, Stamp(NOW_MS, 0), body_of(message, OPS1))])
    fold.advance()
    assert [reason and str(reason) for _, reason in fold.verdicts()] == [
        "unknown_op: append does not belong in the admin chain"
    ]


def test_key_of_one_host_alone_may_not_rotate_the_mesh_key() -> None:
    """A host lets its own operators command it; what is the mesh's takes the roster, wherever it is committed."""
    fold = folded([])
    for verb, code in (("cordon", None), ("rotate_key", "unknown_key")):
        refusal = fold.refusal(event(C, 1, Stamp(NOW_MS, 0), body_of(node_op(verb, 7, C), STRANGER)), NOW_MS)
        assert (refusal and refusal.code) == code
    granted = folded(
        [
            event(
                A,
                1,
                Stamp(NOW_MS, 0),
                body_of(mesh_op("grant_operator", {"line": line(STRANGER, "ops3")}, 1, A), OPS1),
            )
        ]
    )
    assert (
        granted.refusal(event(C, 1, Stamp(NOW_MS, 9), body_of(node_op("rotate_key", 7, C), STRANGER)), NOW_MS)
        is None
    )


def test_grant_line_that_means_another_moment_on_each_host_is_refused() -> None:
    with pytest.raises(LocalError, match="no Z"):
        parse_grant(f'expiry-time="20270101" {OPS1.pub_openssh("ops1")}')
    with pytest.raises(LocalError, match="restrict"):
        parse_grant(f"restrict {OPS1.pub_openssh('ops1')}")
    assert parse_grant(f'expiry-time="20270101Z" {OPS1.pub_openssh("ops1")}')[0].role == "observe"
    assert list(genesis_roster("# who\n\n" + GENESIS[0])) == [fingerprint(OPS1)]


def test_last_record_of_a_key_is_what_a_revocation_would_name() -> None:
    one, two = drain(1, 1, OPS2), drain(2, 2, OPS2, target=B)
    fold = folded([one, two, drain(3, 3)])
    assert fold.last_position(fingerprint(OPS2)) == two.position
    assert fold.last_position(fingerprint(STRANGER)) is None


# -- any order, any delay, any repetition -----------------------------------------------------


Made = tuple[Identity, int, Stamp, dict[str, Any], str]


@cache
def history(seed: int) -> tuple[AdminEvent, ...]:
    return tuple(event(*made) for made in lively(seed))


@cache
def lively(seed: int) -> tuple[Made, ...]:
    """A lively mesh: three operators on three nodes, with grants, revocations that reach back, and what is void. Of
    each record who committed it, its number, stamp, body and kind."""
    dice = random.Random(seed)
    people = [OPS1, OPS2, STRANGER]
    numbers = dict.fromkeys((A.id, B.id, C.id), 0)
    made: list[Made] = []
    events: list[AdminEvent] = []
    for n in range(1, 41):
        commits = dice.choice((A, B, C))
        signer = dice.choice(people)
        numbers[commits.id] += 1
        number, at_ms = numbers[commits.id], NOW_MS + dice.randrange(40) * 10
        kind = dice.random()
        if kind < 0.12:
            last = place(dice.choice(events)) if events and dice.random() < 0.7 else None
            args = {"fingerprint": fingerprint(dice.choice(people)), "last": last}
            message = mesh_op("revoke_operator", args, n, commits, at_ms)
        elif kind < 0.3:
            args = {"line": line(dice.choice(people), "x", dice.choice(("admin", "operate", "observe")))}
            message = mesh_op("grant_operator", args, n, commits, at_ms)
        elif kind < 0.36:
            printed = own_body("maintenance", state=dice.choice(("maintenance", "recovery")))
            made.append((commits, number, Stamp(at_ms, 0), printed, OWN))
            events.append(event(*made[-1]))
            continue
        elif kind < 0.4:
            reported = result_body("0" * 26, "drain", "done", None)
            made.append((commits, number, Stamp(at_ms, 0), reported, RESULT))
            events.append(event(*made[-1]))
            continue
        else:
            verb = dice.choice(("cordon", "uncordon", "drain", "resume", "kill", "restart_daemons"))
            message = node_op(verb, n - dice.randrange(2), dice.choice((A, B, C)), at_ms)
        stamp = Stamp(at_ms + dice.choice((0, 0, 0, 500, 200_000)), dice.randrange(3))
        body = body_of(message, signer)
        known = events[n // 2 % len(events)] if events and n % 7 == 0 else None
        if (
            known is not None and known.kind != RESULT and known.position.stamp > stamp
        ):  # results have no place
            body["after"] = list(stamp_after(known.position))
        made.append((commits, number, stamp, body, OP))
        events.append(event(*made[-1]))
    return tuple(made)


@cache
def scratch(seed: int) -> tuple[AdminState, list[tuple[bytes, str | None]]]:
    """By the rule itself: all records in order, with the final access set."""
    events = sorted(history(seed), key=lambda e: (e.position, e.digest))
    access = access_of(events).state
    judge = AuthorityCheck(GENESIS, access)
    verdicts = [(each.digest, judge.void_reason(each)) for each in events]
    now = judge.state
    state = AdminState(
        now.nodes, access.roster, access.cuts, now.spec, now.unseen, specs=now.specs, removed=access.removed
    )
    return state, verdicts


@cache
def access_after(seed: int, count: int) -> AccessState:
    return access_of(sorted(history(seed), key=lambda e: (e.position, e.digest))[:count]).state


@pytest.mark.slow
@given(
    seed=st.integers(0, 24),
    order=st.randoms(use_true_random=False),
    every=st.integers(1, 9),
)
def test_any_order_and_delay_gives_the_same_state_and_verdicts(
    seed: int, order: random.Random, every: int
) -> None:
    events = list(history(seed))
    order.shuffle(events)
    fold = folded(checkpoint_every=every)
    for count, each in enumerate(events, 1):
        fold.use_access(access_after(seed, count))
        fold.add([each])
        if order.random() < 0.4:
            fold.advance()
    state = fold.advance()
    assert not fold.needs_refold
    assert (state, [(e.digest, verdict) for e, verdict in fold.verdicts()]) == scratch(seed)


@pytest.mark.slow
@given(
    seed=st.integers(0, 24),
    order=st.randoms(use_true_random=False),
    every=st.integers(1, 9),
    keep=st.integers(0, 12),
)
def test_fold_that_holds_few_events_gives_the_same_state_or_says_that_it_is_behind(
    seed: int, order: random.Random, every: int, keep: int
) -> None:
    events = sorted(history(seed), key=lambda e: (e.position, e.digest))
    for _ in range(order.randrange(3)):
        events.append(events.pop(order.randrange(len(events))))
    fold = folded(checkpoint_every=every)
    checkpoints: list[tuple[Checkpoint, list[AdminEvent]]] = []
    for at, each in enumerate(events):
        fold.use_access(access_after(seed, at + 1))
        fold.add([each])
        fold.advance()
        fold.trim(keep)
        if (checkpoint := fold.checkpoint()) is not None:
            checkpoint = msgspec.msgpack.decode(msgspec.msgpack.encode(checkpoint), type=Checkpoint)
            before = [e for e in events[: at + 1] if e.position <= checkpoint.end]
            assert checkpoint.count == len(before)
            checkpoints.append((checkpoint, before))
    wanted, _ = scratch(seed)
    if not fold.needs_refold:
        assert fold.state == wanted
    for checkpoint, before in checkpoints:
        if len(before) == sum(e.position <= checkpoint.end for e in events):
            assert resumed(checkpoint, events, fold.access) in (None, wanted)


def resumed(checkpoint: Checkpoint, events: list[AdminEvent], access: AccessState) -> AdminState | None:
    """The state of all events, folded on from a checkpoint; None where the checkpoint can't serve for that."""
    if not fits(checkpoint.state, access):
        return None
    fold = AdminFold(GENESIS, access, base=checkpoint)
    fold.add(each for each in events if each.position > checkpoint.end)
    return fold.advance()


@pytest.mark.slow
def test_same_records_come_to_the_same_state_as_ever() -> None:
    """Where this fails, the fold has changed: FOLD_VERSION goes up, and this with it."""
    states = [scratch(seed)[0] for seed in range(25)]
    reported = [(now.nodes, now.roster, now.cuts, now.spec) for now in states]
    packed = msgspec.msgpack.encode([FOLD_VERSION, reported], order="deterministic")
    assert hashlib.sha256(packed).hexdigest()[:16] == "f90abf1c660d75cb"


@pytest.mark.slow
def test_histories_of_the_property_hold_revocations_that_reach_back_and_every_kind_of_void() -> None:
    codes = [verdict and verdict.code for seed in range(25) for _, verdict in scratch(seed)[1]]
    assert {
        None,
        "revoked",
        "unknown_key",
        "role",
        "op_id_reused",
        "expired",
        "not_accepted",
    } <= set(codes)


def test_late_record_is_folded_from_a_checkpoint_and_not_from_the_beginning() -> None:
    events = [drain(n, 10 * n, target=NODES[n % 5]) for n in range(1, 401)]
    late = drain(1, 3955, target=B, commits=B)
    fold = folded(events, checkpoint_every=32)
    fold.add([late])
    assert fold.advance() == folded([*events, late], checkpoint_every=10_000).state
    assert 0 < fold.refolded <= 64


def test_positions_are_ordered_by_time_then_counter_then_node() -> None:
    assert Position(1, 5, 9, 1) < Position(2, 0, 0, 1) < Position(2, 1, 0, 1) < Position(2, 1, 3, 1)


def test_maintenance_state_that_is_not_a_string_is_void() -> None:
    report = event(C, 1, Stamp(NOW_MS, 0), own_body("maintenance", state=["recovery"]), OWN)
    assert list(map(str, verdicts(folded([report])))) == ["malformed"]
