"""Tests the installer's response lines."""

from contextlib import redirect_stdout
from unittest.mock import Mock, call

from tui.deploy.installer.host_order import last_message, respond


def test_response_is_flushed_and_survives_a_lost_connection() -> None:
    stdout = Mock()
    stdout.flush.side_effect = BrokenPipeError
    with redirect_stdout(stdout):
        respond(done=1)
    assert stdout.mock_calls == [call.write('quarterdeck {"done": 1}\n'), call.flush()]


def test_last_message_skips_blank_lines_and_the_prefix() -> None:
    assert last_message("first\n qd: last \n \n") == "last"
    assert last_message("\n") == ""
