"""Tests of what `qd copy` asks of a target, by how the destination was written."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.tui.cli.run_qd import Qd, one_line
from tui.cli.commands.operate.copy_files import Destination, warn_of_world_readable


@pytest.mark.parametrize(
    ("to", "fields"),
    [
        (
            Destination("/etc", True, None, None),
            {"path": "/etc/app.conf", "keep": True},
        ),
        (
            Destination("/", True, None, "ops1"),
            {"path": "/app.conf", "keep": True, "owner": "ops1"},
        ),
        (
            Destination("/etc/new.conf", False, 0o600, None),
            {"path": "/etc/new.conf", "name": "app.conf", "keep": True, "mode": 0o600},
        ),
    ],
)
def test_destination_is_sent_as_a_path_or_as_a_path_with_a_name(
    to: Destination, fields: dict[str, Any]
) -> None:
    assert to.fields("app.conf") == fields


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["web-1:/etc/"], "NODE:/DIR/"),
        (["file", "web-1"], "NODE:/DIR/"),
        (["file", ":/etc/"], "NODE:/DIR/"),
        (["file", "web-1:etc"], "use web-1:/etc"),
        (["file", "kind:compute:etc"], "use kind:compute:/etc"),
        (["file", "web-1:~/bin"], "use web-1:/DIR/"),
        (["kind:compute:/etc/motd", "."], "`qd ssh NODE cat /etc/motd > FILE`"),
        (["web-1:/etc/motd", "."], "qd ssh web-1 cat /etc/motd > FILE"),
    ],
)
def test_copy_without_file_or_destination_says_what_to_write(qd: Qd, words: list[str], hint: str) -> None:
    assert qd("copy", *words) == 2 and hint in one_line(qd.err)


@pytest.mark.parametrize("owner", ["www-data:adm", "", "a b"])
def test_owner_is_a_user_without_a_group(qd: Qd, owner: str) -> None:
    assert qd("copy", "file", "web-1:/etc/", "--owner", owner) == 2 and "not a user" in one_line(qd.err)


@pytest.mark.parametrize(("open_to_all", "warned"), [(True, True), (False, False)])
def test_copy_of_a_closed_file_warns_only_where_others_can_read_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], open_to_all: bool, warned: bool
) -> None:
    file = tmp_path / "secret"
    file.touch(mode=0o600)
    row = {"node": "web-1", "file": str(file), "result": "done", "created": True}
    warn_of_world_readable([{**row, "open_to_all": open_to_all}])
    assert ("all users can read the new file on web-1" in capsys.readouterr().err) is warned
