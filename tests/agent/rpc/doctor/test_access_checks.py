"""The results of `qd doctor` for the keys that hosts accept."""

import msgspec
import pytest

from agent.chain.admin.admin_state import Spec
from agent.chain.hlc import BEGINNING
from agent.protocol.lists.listing import Listing
from agent.protocol.lists.operators import ListedOperator
from agent.rpc.doctor.access_checks import access_checks
from tests.agent.chain.chain_records import NOW_MS, OPS1, OPS2, STRANGER, fingerprint, line


def row(key, name, role="admin", options="", **more):
    text = options + line(key, name, role)
    return ListedOperator(fingerprint=fingerprint(key), role=role, comment=name, line=text, **more)


ADMIN = row(OPS1, "ops1")


def results(*rows, spec=None):
    listing = Listing(msgspec.to_builtins(rows))
    listing.more["own_keys"] = {"0" * 16: fingerprint(STRANGER)}
    return [(check["ok"], check["text"]) for check in access_checks(listing, spec, NOW_MS)]


def test_own_keys_and_added_keys_pass():
    rows = (
        ADMIN,
        row(STRANGER, "root@web-1", node="web-1", source="own"),
        row(OPS2, "ops2", node="web-1", source="added"),
    )
    assert [ok for ok, _ in results(*rows)] == [True]


@pytest.mark.parametrize(
    ("rows", "ok", "phrase"),
    [
        ([ADMIN, row(OPS2, "ops2", node="web-2", source="copied")], False, "authorized_operators on web-2"),
        ([row(OPS1, "ops1", options='expiry-time="20200101Z",')], False, "no unexpired admin"),
        ([row(OPS1, "ops1", node="web-1", source="own")], False, "no unexpired admin"),
        ([ADMIN, row(OPS2, "ops2", node="web-2", source="mesh")], None, "operators differs"),
        ([ADMIN, row(STRANGER, "root@web-1", node="web-2", source="added")], None, "can command web-2"),
        (
            [ADMIN, row(OPS2, "ops2", "observe"), row(OPS2, "ops2", node="web-2", source="added")],
            None,
            "is observe",
        ),
    ],
)
def test_unexpected_access_is_reported(rows, ok, phrase):
    [(result, text)] = results(*rows)
    assert result is ok
    assert phrase in text


def test_active_spec_of_a_revoked_key_is_a_warning():
    spec = Spec("op", "sha256", "ops2", BEGINNING, NOW_MS, fingerprint(OPS2))
    assert [ok for ok, _ in results(ADMIN, row(OPS2, "ops2"), spec=spec)] == [True]
    [(result, text)] = results(
        ADMIN, ListedOperator(fingerprint=fingerprint(OPS2), revoked={"by": "ops1"}), spec=spec
    )
    assert result is None
    assert "active spec was applied by ops2" in text
