"""Tests of reading `authorized_operators` again when it changes, and of files that let nobody in."""

import os
from pathlib import Path

import pytest

from agent.protocol.ops.operators_file import FILE_MAX_BYTES, Operators
from discovery.sshkey import blob_of
from tests.agent.protocol.ops.operator_keys import KEY, NOW_MS, OTHER, Authority, trusts
from tests.agent.protocol.ops.operator_keys import ca as ca
from tests.needs import needs


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "authorized_operators"
    path.write_text(f'environment="QD_ROLE=operate" {KEY} ops1\n')
    path.chmod(0o600)
    return path


def test_file_changed_is_read_again_at_once(file: Path) -> None:
    operators = Operators(file)
    assert operators.lookup(KEY, None, NOW_MS) is not None
    file.write_text(f'environment="QD_ROLE=admin" {OTHER} ops2\n')
    assert operators.lookup(KEY, None, NOW_MS) is None
    assert operators.authorize_key(OTHER, None, NOW_MS).role == "admin"
    file.unlink()
    assert operators.lookup(OTHER, None, NOW_MS) is None
    assert operators.missing


def test_file_saved_by_windows_lets_the_same_in(file: Path) -> None:
    text = f'environment="QD_ROLE=operate" {KEY} Büro\r\n'
    file.write_bytes(text.encode("utf-8-sig"))
    found = Operators(file).authorize_key(blob_of(KEY), None, NOW_MS)
    assert (found.role, found.comment) == ("operate", "Büro")


def test_file_in_utf16_is_reported_once(file: Path) -> None:
    file.write_bytes(f"{KEY} ops1\n".encode("UTF-16"))
    (problem,) = Operators(file).problems
    assert "not UTF-8" in problem and "iconv" in problem


def test_problems_are_told_before_any_key_was_asked_for(file: Path) -> None:
    file.write_text(f'command="x" {KEY}\n')
    assert "not enforced" in Operators(file).problems[0]
    assert Operators(file.with_name("nothing")).missing


def test_missing_file_lets_nobody_in_and_is_told(tmp_path: Path) -> None:
    operators = Operators(tmp_path / "nothing")
    assert operators.lookup(KEY, None, NOW_MS) is None
    assert operators.missing
    assert "qd init" in operators.problems[0]


@pytest.mark.parametrize("mode", [0o620, 0o602, 0o666])
def test_file_that_others_can_write_lets_nobody_in_until_it_is_mended(file: Path, mode: int) -> None:
    file.chmod(mode)
    operators = Operators(file)
    assert operators.lookup(KEY, None, NOW_MS) is None
    assert "other users can write it" in operators.problems[0]
    file.chmod(0o644)
    assert operators.lookup(KEY, None, NOW_MS) is not None
    assert operators.problems == []


@needs(root=True)
def test_file_of_another_user_lets_nobody_in(file: Path) -> None:
    os.chown(file, 12345, 12345)
    operators = Operators(file)
    assert operators.lookup(KEY, None, NOW_MS) is None
    assert "another user" in operators.problems[0]


def test_place_that_is_no_file_lets_nobody_in_and_does_not_hang(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    for place in (tmp_path, tmp_path / "pipe"):
        operators = Operators(place)
        assert operators.lookup(KEY, None, NOW_MS) is None
        assert "regular file" in operators.problems[0]


def test_void_lines_are_named_with_the_file_and_the_rest_holds(file: Path) -> None:
    file.write_text(f'command="x" {OTHER}\n\xff\xfe\n{KEY}\n')
    operators = Operators(file)
    assert operators.lookup(KEY, None, NOW_MS) is not None
    assert operators.lookup(OTHER, None, NOW_MS) is None
    assert [p.split(":")[0] for p in operators.problems] == [f"{file} line 1", f"{file} line 2"]


def test_name_is_known_whether_or_not_the_key_is_let_in(ca: Authority, file: Path) -> None:
    file.write_text(f'expiry-time="20200101" {KEY} ops1\n{trusts(ca)}\n')
    operators = Operators(file)
    assert operators.name_of(blob_of(KEY)) == "ops1"
    assert operators.name_of(blob_of(OTHER)) is None
    assert operators.name_of(blob_of(ca.issue())) == "the-ca"
    assert operators.name_of(b"junk") is None


def test_file_that_returns_is_read_again_unless_it_is_too_large(file: Path) -> None:
    operators = Operators(file)
    text = operators.text
    moved = file.rename(file.with_name("moved"))
    assert (operators.missing, operators.text) == (True, "")
    moved.rename(file)
    assert (operators.missing, operators.text) == (False, text)
    file.write_text(text + "#" * FILE_MAX_BYTES)
    assert operators.lines == []
