"""Tests of the host key that any SSH server shows, also one that accepts only the newest algorithms."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from discovery.links.host_key import host_key_at
from tests.fleet.sshd import Sshd


@pytest.mark.real_time
@pytest.mark.parametrize("algorithms", ["curve25519-sha256", "sntrup761x25519-sha512@openssh.com"])
def test_key_of_a_hardened_sshd_is_read(algorithms: str, tmp_path: Path) -> None:
    with Sshd(tmp_path / "sshd", settings=f"KexAlgorithms {algorithms}") as sshd:
        assert asyncio.run(host_key_at(("127.0.0.1", sshd.port), 5.0)) == sshd.host_key
