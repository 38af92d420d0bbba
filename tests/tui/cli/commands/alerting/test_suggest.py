"""`qd suggest` with fixed responses of the hosts."""

from unittest.mock import AsyncMock

from agent.protocol.lists.listing import Listing
from agent.protocol.lists.suggestions import SUGGESTIONS

MODULE = "tui.cli.commands.alerting.suggest"


def test_invalid_row_is_not_suggested(qd, monkeypatch):
    valid = {"node": "web", "mesh": "alpha", "service": "nginx", "port": 80, "url": "http://localhost/"}
    invalid = {**valid, "service": "shop", "url": 7}
    listing = Listing(SUGGESTIONS.decode([valid, invalid]))
    monkeypatch.setattr(f"{MODULE}.read_list", AsyncMock(return_value=listing))
    monkeypatch.setattr(f"{MODULE}._active_check_names", AsyncMock(return_value=[]))

    assert qd("suggest") == 0
    assert "web-nginx" in qd.out
    assert "web-shop" not in qd.out
