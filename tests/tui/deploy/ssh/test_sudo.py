"""Tests the responses to sudo's password prompt."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock, call

import pytest

from tui.deploy.ssh.sudo import SHOWN_PROMPT, PasswordDialog, Sudo


@pytest.mark.parametrize(
    ("password", "pieces", "responses"),
    [
        (b"pw", [SHOWN_PROMPT[:5], SHOWN_PROMPT[5:]], [call.write(b"pw\n")]),
        (b"", [SHOWN_PROMPT], [call.write(b"\n")]),
        (b"pw", [SHOWN_PROMPT * 2], [call.write(b"pw\n"), call.close()]),
        (None, [SHOWN_PROMPT], [call.close()]),
    ],
)
def test_prompt_is_answered_once_however_it_arrives(
    password: bytes | None, pieces: list[bytes], responses: Any
) -> None:
    dialog = PasswordDialog(Sudo(password=password))
    stderr = Mock(read=AsyncMock(side_effect=[b"lecture", *pieces, b""]))
    stdin = Mock()
    assert asyncio.run(dialog.read(stderr, stdin)) == ""
    assert stdin.mock_calls == responses
    assert dialog.refused == (call.close() in responses)


def test_prompt_printed_by_the_started_command_gets_no_password() -> None:
    dialog = PasswordDialog(Sudo(password=b"pw"))
    dialog.ended = True
    stderr = Mock(read=AsyncMock(side_effect=[SHOWN_PROMPT, b""]))
    stdin = Mock()
    asyncio.run(dialog.read(stderr, stdin))
    assert stdin.mock_calls == []
