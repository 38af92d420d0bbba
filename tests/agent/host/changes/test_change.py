"""Form of a change in the journal, and its words."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.host.changes.change import CHANGES_PER_RECORD, TEXT_MAX, Change, changes_in, record_bodies, text_of

SHORT = st.text(max_size=TEXT_MAX)
CHANGES = st.lists(
    st.builds(Change, st.integers(0, 2**50), SHORT, SHORT, st.none() | SHORT, st.none() | SHORT)
)


@given(CHANGES)
def test_changes_come_back_from_the_journal_as_they_were(changes: list[Change]) -> None:
    stored = [msgspec.msgpack.decode(msgspec.msgpack.encode(body)) for body in record_bodies(changes)]
    assert [change for body in stored for change in changes_in(body)] == changes


def test_many_changes_take_several_records() -> None:
    many = [Change(at, "package", "x", None, "1") for at in range(CHANGES_PER_RECORD + 1)]
    assert [len(changes_in(body)) for body in record_bodies(many)] == [CHANGES_PER_RECORD, 1]


@pytest.mark.parametrize(
    "body", [None, {}, {"changes": 5}, {"changes": [[1], {"a": 1}, None, ["x", "y", "z"]]}]
)
def test_records_of_other_versions_hide_nothing_but_themselves(body: object) -> None:
    assert changes_in(body) == []


@pytest.mark.parametrize(
    ("kind", "subject", "before", "after", "text"),
    [
        ("package", "libssl3", "3.0.15", "3.0.17", "libssl3 3.0.15 → 3.0.17"),
        ("package", "nginx", None, "1.22", "nginx 1.22 installed"),
        ("package", "nginx", "1.22", None, "nginx 1.22 removed"),
        ("package", "nginx", "1.22", "1.22", "nginx 1.22 reinstalled"),
        ("file", "/etc/hosts", "9 bytes", "9 bytes", "/etc/hosts changed, 9 bytes"),
        ("unit", "web.service", "9 bytes", "10 bytes", "web.service changed, 9 bytes → 10 bytes"),
        (
            "unit",
            "web.service",
            None,
            "enabled for multi-user.target",
            "web.service enabled for multi-user.target",
        ),
        (
            "unit",
            "web.service",
            "enabled for multi-user.target",
            None,
            "web.service disabled for multi-user.target",
        ),
        ("file", "/etc/x", None, "9 bytes", "/etc/x new, 9 bytes"),
        ("address", "10.0.0.5", "eth0", None, "10.0.0.5 removed, eth0"),
        ("image", "web", "nginx:1 (a)", "nginx:1 (b)", "web nginx:1 (a) → nginx:1 (b)"),
        ("command", "systemctl restart web", None, None, "systemctl restart web"),
    ],
)
def test_text_says_what_changed(
    kind: str, subject: str, before: str | None, after: str | None, text: str
) -> None:
    assert text_of(Change(0, kind, subject, before, after)) == text
