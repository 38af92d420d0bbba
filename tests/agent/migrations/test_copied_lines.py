"""Which lines of `authorized_operators` count as copied by an earlier version, and how the file is rewritten."""

import asyncio
from unittest.mock import Mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from agent.chain.admin.admin_state import AdminState, Revocation, genesis_roster
from agent.chain.hlc import BEGINNING
from agent.mesh.access.authority import Authority
from agent.mesh.access.key_policy import has_admin
from agent.mesh.admission.bootstrap import create_mesh
from agent.mesh.admission.genesis_file import first_operator_lines
from agent.migrations.copied_cleanup import CopiedLineCleanup
from agent.migrations.copied_lines import (
    DISABLED_PREFIX,
    UNDECIDED_HEADER,
    KnownCopies,
    disable_copied,
    find_copied,
)
from agent.protocol.ops.operator_lines import parse_operators
from agent.protocol.ops.operators_file import Operators
from agent.system.home import Home
from agent.system.runtime.event_log import wall_ms
from discovery.identity import Identity
from discovery.sshkey import pub_fingerprint

NAMES = ("own", "founder", "host", "a", "b")
KEYS = {name: Identity.from_seed(bytes([number]) * 32) for number, name in enumerate(NAMES)}
ROWS = {name: f'environment="QD_ROLE=admin" {key.pub_openssh(name)}' for name, key in KEYS.items()} | {
    "HEADER": "# Operators of mesh lab, as listed by the node that sent the invitation.",
    "HEADER_0_1": "# Operators of mesh lab, as its inviter listed them.",
    "#": "# a comment",
    "_": "",
    "void": "not a key",
}
OWN_KEY = pub_fingerprint(KEYS["own"].pub)
KNOWN = KnownCopies({ROWS["founder"]}, {pub_fingerprint(KEYS["host"].pub)})


def text_of(layout):
    return "".join(f"{ROWS[word]}\n" for word in layout.split())


def names(lines):
    return " ".join(line.comment for line in lines)


def cleaned(text, known=KNOWN):
    return disable_copied(text, find_copied(text, OWN_KEY, known))


@pytest.mark.parametrize(
    ("layout", "copied", "undecided"),
    [
        ("# own a", "", ""),
        ("HEADER founder a own b", "founder a", ""),
        ("HEADER_0_1 founder a own b", "founder a", ""),
        ("b HEADER founder own", "founder", ""),
        ("HEADER founder void a own", "founder a", ""),
        ("HEADER founder # host a own b", "founder host", "a"),
        ("own HEADER founder host a", "founder host", "a"),
        ("own HEADER founder _ a", "founder", ""),
        ("own HEADER founder # a", "founder", ""),
        ("HEADER founder own a HEADER host b", "founder host", "b"),
        ("HEADER founder a", "founder", "a"),
    ],
)
def test_line_is_copied_only_with_evidence(layout, copied, undecided):
    found = find_copied(text_of(layout), OWN_KEY, KNOWN)
    assert (names(found.copied), names(found.undecided)) == (copied, undecided)


def test_line_that_is_enabled_again_stays():
    enabled = cleaned(text_of("HEADER founder a own")).replace(DISABLED_PREFIX, "")
    assert cleaned(enabled) == enabled == text_of("founder a own")


def test_undecided_line_is_disabled_once_it_turns_out_to_be_a_hosts_key():
    first = cleaned(text_of("own HEADER host a"), KnownCopies())
    assert names(parse_operators(first)[0]) == "own host a"
    assert names(parse_operators(cleaned(first))[0]) == "own a"


def test_undecided_line_is_kept_by_deleting_its_comment_and_an_appended_line_is_not_undecided():
    text = cleaned(text_of("own HEADER a")) + text_of("host")
    assert names(find_copied(text, OWN_KEY, KNOWN).undecided) == "a"
    assert cleaned(text) == text
    assert find_copied(text.replace(UNDECIDED_HEADER, ""), OWN_KEY, KNOWN) == ([], [], [])


@given(st.lists(st.sampled_from(sorted(ROWS)), max_size=12), st.booleans())
@example(["HEADER", "a"], False)
def test_rewrite_disables_exactly_the_copied_lines_once_and_loses_no_text(words, ends_with_newline):
    text = text_of(" ".join(words))
    if not ends_with_newline:
        text = text.removesuffix("\n")
    found = find_copied(text, OWN_KEY, KNOWN)
    result = disable_copied(text, found)
    staying = [line for line in parse_operators(text)[0] if line not in found.copied]
    assert names(parse_operators(result)[0]) == names(staying)
    assert "own" not in names([*found.copied, *found.undecided])
    assert all(result.count(ROWS[word]) == words.count(word) for word in (*NAMES, "#", "void"))
    again = find_copied(result, OWN_KEY, KNOWN)
    assert (again.copied, names(again.undecided)) == ([], names(found.undecided))
    assert disable_copied(result, again) == result


def test_cleanup_waits_for_an_admin_of_the_mesh_and_then_disables_known_copies_with_a_backup(tmp_path):
    home = Home.open(tmp_path)
    create_mesh(home, "lab")
    home.mesh_genesis_file("lab").write_text(text_of("founder"))
    original = text_of("own HEADER founder host a b")
    home.operators_file.write_text(original)
    current_state = Mock()
    emit = Mock()
    authority = Authority(Operators(home.operators_file), current_state, lambda: OWN_KEY)
    revoked = pub_fingerprint(KEYS["a"].pub)
    known = KnownCopies(first_operator_lines(home), {revoked, pub_fingerprint(KEYS["host"].pub)})
    cleanup = CopiedLineCleanup(
        home,
        authority.file,
        authority.own_key,
        lambda: known,
        lambda: has_admin(authority.accepted().roster, wall_ms()),
        emit,
    )

    async def grant(line):
        cuts = {revoked: Revocation(revoked, BEGINNING, "ops", None, BEGINNING)}
        current_state.return_value = AdminState(roster=genesis_roster(line), cuts=cuts)
        cleanup.admin_changed(current_state())
        await asyncio.sleep(1)

    async def scenario():
        running = asyncio.create_task(cleanup.run())
        await grant(f'expiry-time="20200101Z",{ROWS["founder"]}')
        assert cleanup.obstacle == "the mesh has no unexpired admin"
        assert home.operators_file.read_text() == original
        await grant(ROWS["founder"])
        running.cancel()

    asyncio.run(scenario())
    assert (names(authority.file.lines), cleanup.obstacle) == ("own b", "")
    assert [path.read_text() for path in home.config.glob("authorized_operators.*")] == [original]
    assert len(emit.call_args.kwargs["keys"]) == 3
