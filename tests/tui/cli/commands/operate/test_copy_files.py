"""Tests of what `qd copy` asks of a target, by how the destination was written."""

from typing import Any

import pytest

from tests.tui.cli.run_qd import Qd, one_line
from tui.cli.commands.operate.copy_files import CopyRequest


@pytest.mark.parametrize(
    ("sources", "is_folder", "location"),
    [
        (["conf/app.conf"], True, {"path": "/etc/app.conf"}),
        (["app.conf"], False, {"path": "/etc", "name": "app.conf"}),
        (["conf/"], False, {"path": "/etc", "name": "conf"}),
        (["conf/."], True, {"path": "/etc"}),
        (["cert", "keys/key"], True, {"path": "/etc", "sources": "cert,key"}),
    ],
)
def test_destination_is_sent_as_a_path_or_as_a_path_with_a_name(
    sources: list[str], is_folder: bool, location: dict[str, Any]
) -> None:
    fields = CopyRequest(sources, "/etc", is_folder).fields()
    assert fields == {**location, "mode": None, "owner": None, "then": ()}


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (["web-1:/etc/"], "NODE:/DIR/"),
        (["file", "web-1"], "NODE:/DIR/"),
        (["", "web-1:/etc/"], "a source is empty"),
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


@pytest.mark.parametrize(
    "then", ["nginx -t && nginx -s reload", "a | b", "a; b", "a >log", "a &", "kill $(cat pid)"]
)
def test_shell_operator_in_then_is_refused(qd: Qd, then: str) -> None:
    assert qd("copy", "file", "web-1:/etc/", "--then", then) == 2 and "sh -c" in one_line(qd.err)


@pytest.mark.parametrize("then", ["sh -c 'a && b'", r"find -exec rm {} \;", "curl http://localhost/?a=1&b=2"])
def test_quoted_operator_in_then_is_an_argument(qd: Qd, then: str) -> None:
    assert qd("copy", "missing", "web-1:/etc/", "--then", then) == 2 and "No such file" in one_line(qd.err)


def test_two_sources_with_one_name_are_refused(qd: Qd) -> None:
    assert qd("copy", "a/conf", "b/conf", "web-1:/etc/") == 2 and "would overwrite" in one_line(qd.err)
