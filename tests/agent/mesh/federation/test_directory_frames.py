"""Validation of the frames that the stream `directory` delivers."""

import asyncio
from typing import Any

import pytest

from agent.mesh.federation.directory_client import _read_frames
from discovery.errors import RemoteError


async def received(frame: Any) -> list[Any]:
    async def stream() -> Any:
        yield frame

    return [each async for each in _read_frames(stream())]


def test_mesh_row_of_another_version_is_accepted() -> None:
    frame = {"rows": [{"mesh": "lab", "added_later": 1}], "whole": True}
    assert asyncio.run(received(frame)) == [frame]


@pytest.mark.parametrize("frame", [{"rows": [7]}, {"entries": "dGV4dA=="}, {"age_ms": -1}, {"gone": [[1]]}])
def test_invalid_frame_ends_the_stream(frame: Any) -> None:
    with pytest.raises(RemoteError, match="an invalid frame"):
        asyncio.run(received(frame))
