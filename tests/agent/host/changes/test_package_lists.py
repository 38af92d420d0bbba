"""Changes of packages, from two lists of what is installed."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.host.changes.change import Change
from agent.host.changes.package_lists import apk_packages, compare_packages, rpm_packages

NOW_MS = 2_000_000_000_000
VERSIONS = st.dictionaries(
    st.sampled_from("abcdef"), st.tuples(st.sampled_from(("1", "2")), st.just(0)), max_size=6
)


def test_apk_database_gives_each_package_with_its_version() -> None:
    lines = "C:Q1\nP:musl\nV:1.2.4-r2\nA:x86_64\n\nP:busybox\nV:1.36.1-r5\nF:bin\nR:busybox\n".splitlines()
    assert apk_packages(lines) == {"musl": ("1.2.4-r2", 0), "busybox": ("1.36.1-r5", 0)}


BASE = [
    "glibc\t2.34\t100\tx86_64",
    "kernel\t1\t100\tx86_64",
    "kernel\t2\t200\tx86_64",
    "gpg-pubkey\t1-1\t9",
    "x",
]
BOTH = [*BASE, "glibc\t2.34\t900\ti686"]


@pytest.mark.parametrize(
    ("before", "after", "changes"),
    [
        (BASE, BOTH, [("glibc.i686", None, "2.34")]),
        (BOTH, [line.replace("2.34", "2.35") for line in BOTH], [("glibc", "2.34", "2.35")]),
        (BASE, [BASE[0], BASE[2]], [("kernel", "1", None)]),
        (BASE, BASE[:2], [("kernel", "2", None)]),
        (BASE, [BASE[0], BASE[2], "kernel\t3\t300\tx86_64"], [("kernel", None, "3"), ("kernel", "1", None)]),
    ],
)
def test_rpm_packages_of_one_name_are_told_apart(
    before: list[str], after: list[str], changes: list[object]
) -> None:
    found = compare_packages(rpm_packages(before), rpm_packages(after), NOW_MS)
    assert [(change.subject, change.before, change.after) for change in found] == changes


def test_time_of_an_installation_is_that_of_the_database() -> None:
    changes = list(compare_packages({"a": ("1", 5), "b": ("1", 5)}, {"a": ("2", 77)}, NOW_MS))
    assert changes == [Change(77_000, "package", "a", "1", "2"), Change(NOW_MS, "package", "b", "1", None)]


@given(VERSIONS, VERSIONS)
def test_changes_lead_from_one_list_to_the_other(
    before: dict[str, tuple[str, int]], after: dict[str, tuple[str, int]]
) -> None:
    state = {name: version for name, (version, _) in before.items()}
    for change in compare_packages(before, after, NOW_MS):
        assert state.pop(change.subject, None) == change.before != change.after
        if change.after is not None:
            state[change.subject] = change.after
    assert state == {name: version for name, (version, _) in after.items()}
