"""Changes of packages, from the logs of dpkg and pacman."""

from datetime import UTC, datetime, timedelta, timezone

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.host.changes.change import Change
from agent.host.changes.package_logs import dpkg_changes, pacman_changes, without_last_package

DPKG = """\
2026-03-01 09:00:00 startup archives unpack
2026-03-01 09:00:01 upgrade libssl3:amd64 3.0.15-1 3.0.17-1
2026-03-01 09:00:01 status half-installed libssl3:amd64 3.0.15-1
2026-03-01 09:00:02 install nginx:amd64 <none> 1.22.1-9
2026-03-01 09:00:03 install tree:amd64 2.0-1 2.1.0-1
2026-03-01 09:00:04 remove jq:amd64 1.6-2 <none>
2026-03-01 09:00:05 purge jq:amd64 1.6-2 <none>
2026-03-01 09:00:06 configure nginx:amd64 1.22.1-9 <none>
"""
AT = datetime(2026, 3, 1, 9, 0, 0, tzinfo=UTC)


def ms(at: datetime) -> int:
    return round(at.timestamp() * 1000)


def test_dpkg_log_has_upgrades_installations_and_removals_once_each() -> None:
    at_ms = ms(AT)
    assert list(dpkg_changes(DPKG.splitlines(), UTC)) == [
        Change(at_ms + 1000, "package", "libssl3", "3.0.15-1", "3.0.17-1"),
        Change(at_ms + 2000, "package", "nginx", None, "1.22.1-9"),
        Change(at_ms + 3000, "package", "tree", None, "2.1.0-1"),
        Change(at_ms + 4000, "package", "jq", "1.6-2", None),
    ]


def test_dpkg_times_are_those_of_the_callers_zone() -> None:
    east = timezone(timedelta(hours=2))
    first = next(dpkg_changes(DPKG.splitlines(), east))
    assert first.at_ms == ms(AT) + 1000 - 2 * 3_600_000


def test_pacman_log_is_read_in_both_time_formats() -> None:
    lines = [
        "[2026-03-01T09:00:00+0000] [PACMAN] Running 'pacman -Syu'",
        "[2026-03-01T09:00:00+0000] [ALPM] transaction started",
        "[2026-03-01T11:00:00+0200] [ALPM] upgraded openssl (3.0.1-1 -> 3.0.2-1)",
        "[2026-03-01 09:00] [ALPM] installed jq (1.7-1)",
        "[2026-03-01T09:00:00+0000] [ALPM] removed vim (9.0-1)",
        "[2026-03-01T09:00:00+0000] [ALPM] reinstalled zsh (5.9-1)",
    ]
    at_ms = ms(AT)
    assert list(pacman_changes(lines, UTC)) == [
        Change(at_ms, "package", "openssl", "3.0.1-1", "3.0.2-1"),
        Change(at_ms, "package", "jq", None, "1.7-1"),
        Change(at_ms, "package", "vim", "9.0-1", None),
        Change(at_ms, "package", "zsh", "5.9-1", "5.9-1"),
    ]


@given(st.lists(st.text() | st.sampled_from(DPKG.splitlines())), st.integers(0, 90))
def test_any_text_among_the_lines_neither_fails_nor_hides_a_change(lines: list[str], cut: int) -> None:
    known = [line for line in lines if line in DPKG]
    assert list(dpkg_changes(lines, UTC)) == list(dpkg_changes(known, UTC))
    assert len(list(dpkg_changes((line[:cut] for line in lines), UTC))) <= len(known)
    list(pacman_changes(lines, UTC))


UNPACKED = "upgrade db:amd64 1 2; status half-installed db:amd64 1; status unpacked db:amd64 2"
CONFIGURING = "startup packages configure; configure db:amd64 2 <none>; status half-configured db:amd64 2"


def log(steps: str) -> list[str]:
    return [f"2026-03-01 09:00:00 {step}" for step in steps.split("; ")]


@pytest.mark.parametrize(
    ("steps", "versions"),
    [
        (f"{UNPACKED}; {CONFIGURING}; status installed db:amd64 2", [("1", "2")]),
        (f"{UNPACKED}; {UNPACKED.replace('amd64', 'i386')}", [("1", "2")]),
        (f"{UNPACKED}; {CONFIGURING}", [("1", "2 (half-configured)")]),
        (CONFIGURING, [("2", "2 (half-configured)")]),
        ("upgrade db:amd64 1 2; status half-installed db:amd64 1; status installed db:amd64 1", []),
        (
            "upgrade db:amd64 1 2; status half-installed db:amd64 1; startup x y",
            [("1", "1 (half-installed)")],
        ),
        ("install db:all <none> 2; status half-installed db:all 2; status not-installed db:all <none>", []),
        ("remove db:all 1 <none>; status half-configured db:all 1; status installed db:all 1", []),
        (
            "remove db:all 1 <none>; status half-installed db:all 1; status config-files db:all 1",
            [("1", None)],
        ),
    ],
)
def test_dpkg_step_is_listed_by_its_outcome_and_once(steps: str, versions: list[object]) -> None:
    assert [(change.before, change.after) for change in dpkg_changes(log(steps), UTC)] == versions


def test_lines_of_the_package_that_dpkg_works_on_are_held() -> None:
    held: list[str] = []
    done = log("startup archives unpack; install jq:all <none> 1")
    assert list(without_last_package(done + log(UNPACKED), held)) == done
    assert held == log(UNPACKED)
