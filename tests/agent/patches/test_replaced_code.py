"""Tests the readers of /proc that find replaced code. `tests/hosts/test_patches.py` has real units."""

import os

import pytest

from agent.patches.replaced_code import replaced_files, unit_of


def test_only_code_of_packages_and_files_with_a_successor_count(tmp_path, monkeypatch):
    monkeypatch.setattr(os.path, "lexists", lambda path: path in (b"/srv/app", b"/tmp/jit"))
    counted = [b"/usr/lib/libz.so.1.2", b"/opt/a b/caf\xe9", b"/srv/app"]
    passing = [
        b"/memfd:jit",
        b"/dev/zero",
        b"/SYSV00000000",
        b"/tmp/jit",
        b"/var/lib/app/jna1.so",
        b"/usr/#12",
        b"/[aio]",
    ]
    lines = [b"7f00-7f01 r-xp 00000000 08:01 12    %b (deleted)" % path for path in (*counted, *passing)]
    lines += [
        b"7f00-7f01 r--p 0 08:01 12 /usr/lib/locale/archive (deleted)",
        b"7f00-7f01 r-xp 0 08:01 13 /usr/bin/new",
    ]
    assert replaced_files(b"\n".join(lines)) == counted


@pytest.mark.parametrize(
    ("cgroup", "unit"),
    [
        ("9:name=systemd:/\n0::/system.slice/nginx.service\n", "nginx.service"),
        ("1:name=systemd:/system.slice/system-pg.slice/pg@16.service\n", "pg@16.service"),
        ("0::/user.slice/user-0.slice/user@0.service/app.slice/web.service\n", "user@0.service"),
        ("0::/init.scope\n", "init.scope"),
        ("0::/lxc/100/ns/system.slice/nginx.service\n", None),
        ("0::/user.slice/user-0.slice/session-4.scope\n", None),
    ],
)
def test_process_belongs_to_the_unit_of_the_host_and_not_to_that_of_a_guest(cgroup, unit):
    assert unit_of(cgroup) == unit
