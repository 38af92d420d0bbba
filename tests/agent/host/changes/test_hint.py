"""Words for a change that came shortly before trouble."""

from __future__ import annotations

from typing import Any

from agent.host.changes.hint import hint_text, nearest

ROW: dict[str, Any] = {"at_ms": 1_000_000, "kind": "package", "text": "libssl3 3.0.15 → 3.0.17", "by": None}


def test_hint_names_hosts_with_the_same_change_and_their_state() -> None:
    well = {**ROW, "well_on": ["web-2", "web-3"], "ill_on": []}
    assert hint_text(well, 240_000) == (
        "libssl3 3.0.15 → 3.0.17, 4 min before; also on web-2 and web-3, which are well"
    )
    many = {**ROW, "well_on": ["a"], "ill_on": ["b", "c", "d", "e", "f"]}
    assert hint_text(many, 1_000) == (
        "libssl3 3.0.15 → 3.0.17, 1 s before; also on a, which is well; "
        "also on b, c and 3 more, which have trouble, too"
    )
    assert hint_text({**ROW, "by": "admin"}, 80_000) == "libssl3 3.0.15 → 3.0.17, 80 s before, by admin"


def test_nearest_change_before_a_failure_counts() -> None:
    rows = [ROW, {**ROW, "at_ms": 1_500_000, "text": "nearer"}, {**ROW, "at_ms": 3_000_000, "text": "later"}]
    assert nearest(rows, 2_000_000, 3_600_000) == "nearer, 8 min before"
    assert nearest(rows, 999_999, 3_600_000) is None
    assert nearest(rows, 2_000_000, 1_000) is None


def test_restart_counts_only_if_nothing_else_changed() -> None:
    restart = {**ROW, "at_ms": 1_500_000, "kind": "command", "text": "restart web"}
    assert nearest([ROW, restart], 1_501_000, 3_600_000) == "libssl3 3.0.15 → 3.0.17, 8 min before"
    assert nearest([restart], 1_501_000, 3_600_000) == "command `restart web`, 1 s before"


def test_change_that_names_the_service_comes_first_and_unrelated_files_only_just_before() -> None:
    def file(path: str, before_s: int) -> dict[str, Any]:
        return {"at_ms": 1_000_000 - before_s * 1000, "kind": "file", "subject": path, "text": path}

    def cause(*rows: dict[str, Any]) -> str | None:
        return nearest(rows, 1_000_000, 900_000, "nginx.service")

    assert (
        cause(file("/etc/nginx/nginx.conf", 600), file("/etc/motd", 5))
        == "/etc/nginx/nginx.conf, 10 min before"
    )
    assert cause(file("/etc/hosts", 5)) == "/etc/hosts, 5 s before"
    assert cause(file("/etc/motd", 600)) is None
    noise = ("/etc/subgid", "/etc/passwd-", "/etc/ssl/certs/ca-certificates.crt.new", "/etc/ld.so.cache")
    assert cause(*(file(path, 5) for path in noise)) is None
