"""Words for a change that came shortly before trouble."""

from typing import Any

import pytest

from agent.host.changes.hint import hint_text, likely_cause, may_precede
from agent.protocol.lists.changes import RelatedChange
from agent.protocol.lists.decode_row import decode_row

ROW: dict[str, Any] = {"at_ms": 1_000_000, "kind": "package", "text": "libssl3 3.0.15 → 3.0.17", "by": None}


def test_hint_names_hosts_with_the_same_change_and_their_state() -> None:
    well = {**ROW, "well_on": ["web-2", "web-3"], "ill_on": []}
    assert hint_text(decode_row(RelatedChange, well), 240_000) == (
        "libssl3 3.0.15 → 3.0.17, 4 min before; also on web-2 and web-3, which are healthy"
    )
    many = {**ROW, "well_on": ["a"], "ill_on": ["b", "c", "d", "e", "f"]}
    assert hint_text(decode_row(RelatedChange, many), 1_000) == (
        "libssl3 3.0.15 → 3.0.17, 1 s before; also on a, which is healthy; "
        "also on b, c and 3 more, which have problems too"
    )
    assert (
        hint_text(decode_row(RelatedChange, {**ROW, "by": "admin"}), 80_000)
        == "libssl3 3.0.15 → 3.0.17, 80 s before, by admin"
    )


def change(subject: str, before_s: float, kind: str = "file", op: str | None = None) -> RelatedChange:
    return decode_row(
        RelatedChange,
        {
            "at_ms": 1_000_000 - round(before_s * 1000),
            "kind": kind,
            "subject": subject,
            "text": subject,
            "op": op,
        },
    )


@pytest.mark.parametrize(
    ("service", "error", "row", "is_named"),
    [
        ("nginx.service", "", change("/etc/nginx/nginx.conf", 600), True),
        ("nginx.service", "", change("/etc/nginx/nginx.conf", 1000), False),
        ("postgresql.service", "", change("/etc/apt/apt.conf.d/02autoremove-postgresql", 600), False),
        ("nginx.service", "", change("/etc/logrotate.d/nginx", 600), False),
        ("logrotate.service", "", change("/etc/logrotate.d/nginx", 600), True),
        ("worker.service", "", change("start unit:dump.service", 5, "command"), False),
        ("worker.service", "", change("stop unit:db.service", 5, "command"), True),
        ("smbd.service", "", change("/etc/samba/smb.conf", 600), True),
        ("shop.service", "bad line in app.yml", change("/etc/app/app.yml", 600), True),
        ("shop.service", "", change("/etc/hosts", 5), True),
        ("shop.service", "", change("/etc/hosts", 30), False),
        ("", "connection refused", change("/etc/hosts", 30), True),
        ("shop.service", "", change("libssl3", 30, "package"), True),
        ("shop.service", "lost connection", change("/etc/profile.d/alias.sh", 5), False),
        ("dump.service", "No space left on device", change("/etc/nginx/conf.d/x.conf", 5), False),
        ("nginx.service", "", change("billing.service", 2, "unit"), False),
        ("", "web-1 is dead", change("billing.service", 2, "unit"), False),
        ("", "shop is down: refused", change("shop.service", 30, "unit"), True),
        ("shop.service", "", change("shop-backup.service", 2, "unit"), False),
        ("shop.service", "", change("shop.socket", 600, "unit"), True),
        ("db@main.service", "", change("db@.service", 600, "unit"), True),
        ("shop.service", "dependency db.service failed", change("db.service", 600, "unit"), True),
        ("shop.service", "", change("tag role=shop", 5, "command", "tag"), False),
        ("", "web-1 is dead", change("cordon", 5, "command", "cordon"), False),
        ("", "web-1 is dead", change("tag --all", 5, "command", "run"), True),
        ("shop.service", "", change("restart unit:shop.service", -2, "command", "restart"), False),
        ("shop.service", "", change("/etc/hosts", -0.4), False),
        ("shop.service", "", change("/etc/shop.conf", -0.9), False),
        ("shop.service", "", change("/etc/shop.conf", -0.4), True),
        ("shop.service", "", change("shop", -3, "package"), True),
        ("nginx.service", "", change("quarterdeck 0.5.0", 40, "agent"), False),
        ("nginx.service", "", change("/etc/hosts", -3), False),
        ("nginx.service", "", change("/etc/nginx/nginx.conf", -3), False),
        ("sdb.service", "exit status 1", change("/dev/sdb", 5, "disk"), False),
        ("", "connection refused", change("/dev/sdb", 5, "disk"), False),
        ("shop.service", "Input/output error", change("/dev/sdb", 5, "disk"), True),
        ("shop.service", "can't open /srv/db", change("/srv", 600, "disk"), True),
        *(
            ("nginx.service", "", change(path, 5), False)
            for path in ("/etc/subgid", "/etc/passwd-", "/etc/ssl/ca.crt.new", "/etc/ld.so.cache")
        ),
    ],
)
def test_change_is_named_if_it_belongs_to_the_service_or_came_just_before(service, error, row, is_named):
    assert bool(likely_cause([row], 1_000_000, service, error)) == is_named


def test_change_that_names_the_service_comes_first_and_a_restart_last() -> None:
    edit, restart = change("/etc/web.conf", 600), change("restart web", 1, "command")
    assert (
        likely_cause([edit, change("/etc/hosts", 5), restart], 1_000_000, "web")
        == "/etc/web.conf, 10 min before"
    )
    assert likely_cause([restart], 1_000_000, "web") == "command `restart web`, 1 s before"


def test_image_that_was_noticed_after_the_first_crash_is_the_cause() -> None:
    rows = [change("app 1 → 2", 420, "image"), change("app 2 → 3", -9, "image")]
    assert str(likely_cause(rows, 1_000_000, "app")).startswith("app 2 → 3")
    assert may_precede("image", 1_009_000, 1_000_000)
    assert not may_precede("file", 1_009_000, 1_000_000)


def test_edit_just_before_a_failure_precedes_its_rounded_time() -> None:
    assert may_precede("file", 1_000_018, round(1_000_145, -3))


def test_pause_is_not_blamed_on_a_change() -> None:
    assert likely_cause([change("stop app", 180, "command")], 1_000_000, "app", "paused on its host") is None


@pytest.mark.parametrize(
    ("row", "is_named"),
    [
        (change("dnsmasq-base", 120, "package"), False),
        (change("/etc/dnsmasq.conf", 120), False),
        (change("stop guest:nas", 40, "command"), False),
        (change("stop unit:db.service", 15, "command"), False),
        (change("/etc/libvirt/qemu/dns.xml", 120), True),
        (change("restart guest:dns", 5, "command"), True),
        (change("lxcfs", 40, "package"), True),
    ],
)
def test_failed_guest_is_blamed_only_on_a_change_that_names_it_or_surely_came_first(row, is_named):
    assert bool(likely_cause([row], 1_000_000, "dns", is_guest=True)) == is_named
