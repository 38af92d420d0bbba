"""Tests of what `qd doctor` does on this machine."""

from __future__ import annotations

import socket

import pytest

from agent.process.home import Home
from tui.cli.doctor import local_checks


@pytest.mark.parametrize("off", ["1", ""])
def test_multicast_is_tried_only_where_mdns_is_on(
    home: Home, monkeypatch: pytest.MonkeyPatch, off: str
) -> None:
    joined: list[int] = []

    class Socket(socket.socket):
        def setsockopt(self, *given: object) -> None:  # type: ignore[override]
            joined.append(1)

    monkeypatch.setenv("QD_NO_MDNS", off)
    monkeypatch.setattr(socket, "socket", Socket)
    (told,) = [check for check in local_checks(home, []) if check["what"] == "mDNS"]
    assert bool(joined) is not bool(off)
    assert told["ok"] and ("switched off by QD_NO_MDNS" in told["text"]) is bool(off)
