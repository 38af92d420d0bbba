"""Tests of the agent's user, groups and engine in the container."""

import os
import stat
from pathlib import Path

import pytest

from tui.container.account import PRIVATE_ID, EngineAccess, choose_groups, choose_user, engine_access


@pytest.fixture
def host(tmp_path: Path) -> Path:
    for folder in ("etc", "run/systemd/system", "run/quarterdeck-container"):
        (tmp_path / folder).mkdir(parents=True)
    return tmp_path


@pytest.mark.parametrize(
    ("passwd", "uid"),
    [
        (b"nobody:x:65534:65534::/:\nquarterdeck:x:998:998::/:/usr/sbin/nologin\n", 998),
        (b"nobody:x:99:99::/:\nquarterdeck:x:1000:1000::/:/bin/bash\n", 99),
        (b"\xef\xbb\xbfnobody:x:99:99:\xff:/:\r\n# comment\r\n+::::::\r\n\r\nnobody:x:7:7", 99),
        (b"quarterdeck:x:0:0::/:\nnobody:x:00:0::/:\n", PRIVATE_ID),
        (b"", PRIVATE_ID),
    ],
)
def test_user_exists_on_a_host_with_systemd_and_is_never_root(host: Path, passwd: bytes, uid: int) -> None:
    (host / "etc/passwd").write_bytes(passwd)
    assert choose_user(host) == uid


def test_user_is_private_on_a_host_without_systemd(host: Path) -> None:
    (host / "etc/passwd").write_text("nobody:x:99:100::/:\n")
    (host / "run/systemd/system").rmdir()
    assert choose_user(host) == PRIVATE_ID


def test_engines_group_is_granted_only_with_its_socket(host: Path) -> None:
    assert choose_groups(host, [0], None) == []
    (host / "etc/group").write_text("docker:x:990:\nsystemd-journal:x:101:\n")
    assert choose_groups(host, [0, 33], None) == [33, 101]
    assert choose_groups(host, [0], EngineAccess(990, "")) == [101, 990]


def test_engine_is_reached_at_the_hosts_path_if_that_is_the_mounted_socket(host: Path) -> None:
    default = host / "run/docker.sock"
    mounted = host / "run/quarterdeck-container/docker.sock"
    os.mknod(default, stat.S_IFSOCK | 0o660)
    group = default.stat().st_gid
    mounted.touch()
    assert engine_access(host) is None

    os.mknod(mounted.with_name("podman.sock"), stat.S_IFSOCK | 0o660)
    assert engine_access(host) == (group, "unix:///run/quarterdeck-container/podman.sock")

    mounted.unlink()
    mounted.hardlink_to(default)
    assert engine_access(host) == (group, "")
