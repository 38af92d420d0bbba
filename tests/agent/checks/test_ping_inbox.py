"""Tests which nodes accept the reports that jobs send over HTTP."""

import asyncio
from unittest.mock import Mock

import pytest

from agent.checks.ping_inbox import PingInbox
from agent.spec.spec_file import CheckSpec
from discovery.errors import Refused


def test_workstation_refuses_a_report() -> None:
    inbox = PingInbox(Mock(), Mock(), Mock())
    inbox.set_checks([CheckSpec(name="backup")], is_host=False)
    with pytest.raises(Refused, match="a workstation doesn't accept reports"):
        asyncio.run(inbox.take("backup", "log", b"", 0))
