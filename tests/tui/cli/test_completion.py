"""Tests of the names that a shell completes."""

from tui.cli import completion


def test_name_that_a_shell_would_interpret_is_not_offered(monkeypatch):
    names = ["shop", "shop-db.1", "shop;id", "shop $HOME", "shop`id`", "mail"]
    monkeypatch.setattr(completion, "_listed_names", lambda *_: names)
    assert completion.check_names(None, None, "shop") == ["shop", "shop-db.1"]
