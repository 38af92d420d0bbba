"""Tests of how `qd copy` serves its files to hosts."""

import asyncio

import pytest

from discovery.errors import Refused
from tui.ops.copy_source import CopySource


def test_files_are_served_only_for_the_hash_of_this_copy(tmp_path):
    (tmp_path / "motd").write_bytes(b"hello")
    source = CopySource({"": tmp_path / "motd"})

    async def download(sha256: str) -> bytes:
        return b"".join([piece async for piece in source._offer(None, {"hash": sha256, "offset": 1})])

    assert asyncio.run(download(source.hash)) == b"hello"
    with pytest.raises(Refused, match="offers other files"):
        asyncio.run(download("0" * 64))
