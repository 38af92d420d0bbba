"""Tests of the file with sudo's password. tests/hosts/test_deploy_logins.py has those with a real sudo."""

from pathlib import Path

import pytest

from tui.cli.commands.setup.sudo_password import read_password
from tui.exit_codes import Fail

PASSWORD = " pä$s'\"\\n #%p\t"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\nuser: ann\n"])
def test_password_is_the_first_line_whatever_editor_saved_it(tmp_path: Path, encoding: str, end: str) -> None:
    (tmp_path / "file").write_bytes((PASSWORD + end).encode(encoding))
    assert read_password(str(tmp_path / "file")) == PASSWORD.encode()


def test_bytes_of_a_legacy_code_page_stay_and_an_empty_line_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"caf\xe9\n")
    assert read_password(str(file)) == b"caf\xe9"
    file.write_bytes(b"\r\nsecret\n")
    with pytest.raises(Fail, match="first line is empty"):
        read_password(str(file))
