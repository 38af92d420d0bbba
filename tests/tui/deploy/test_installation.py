"""Tests how a deploy reads the state of the agent on its host."""

from __future__ import annotations

import json
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tui.deploy.installation import Installation


def test_row_is_not_asked_for_before_the_agent_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a local agent `qd` would try the other hosts, and each would report a refused login."""
    folder = str(tmp_path)
    order: Any = {"code": folder, "home": folder, "folder": folder, "units": "", "user": ""}
    record: Any = {"mesh": "lab", "name": "web-1"}
    own = {"id": "1", "name": "web-1", "source": "self", "state": "alive"}
    here = Installation(order)
    here.current.symlink_to("0.4.0")
    monkeypatch.setattr(here, "qd", lambda *words: pytest.fail("qd was run"))
    assert here.row(record) is None

    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "lab.web-1.json").write_text(json.dumps({"pid": os.getpid()}))
    monkeypatch.setattr(here, "qd", lambda *words: SimpleNamespace(stdout=json.dumps([own])))
    assert (row := here.row(record)) is not None and row["state"] == "alive"
