"""Files as editors, Windows and phones save them."""

from pathlib import Path

import pytest

from agent.mesh.admission.bootstrap import add_operator
from agent.protocol.ops.operator_lines import parse_operators
from agent.system.home import Home
from agent.text.textfiles import decode_text, parse_toml
from discovery.errors import LocalError
from discovery.identity import Identity

TEXT = 'name = "Büro 漢"\n# second\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_byte_order_mark_and_line_endings_are_removed(encoding: str, end: str) -> None:
    assert decode_text(TEXT.replace("\n", end).encode(encoding)) == TEXT


@pytest.mark.parametrize("data", [b"", b"a", b"\xef\xbb\xbf"])
def test_shortest_files_are_decoded(data: bytes) -> None:
    assert decode_text(data) == data.decode("ascii", "ignore")


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_wide_encoding_is_refused_even_if_bytes_may_be_replaced(encoding: str) -> None:
    with pytest.raises(ValueError, match=r"^not UTF-8 .*iconv"):
        decode_text(TEXT.encode(encoding), "replace")


def test_legacy_code_page_is_refused_with_its_line_unless_it_may_be_replaced() -> None:
    data = "mesh = 'x'\n# Büro".encode("latin-1")
    with pytest.raises(
        ValueError, match=r"^line 2: a byte that is not UTF-8 \(0xfc\); save the file as UTF-8, .*iconv"
    ):
        decode_text(data)
    assert decode_text(data, "replace") == "mesh = 'x'\n# B\ufffdro"
    assert decode_text(data, "surrogateescape").encode("utf-8", "surrogateescape") == data


@pytest.mark.parametrize(
    ("line", "printed"),
    [
        ("```toml", "delete that line"),
        ("a = “x”", 'a typographic quote (“); write " in its place'),
        ("a\u00a0= 1", "(U+00A0); type that part again"),
        ("a = True", "True is not a value; write true"),
        ("a = [no]", "no is not a value; write false"),
        ("a = home", 'text without quotes; write it as "…"'),
        ("a = 1,", "correct that line"),
    ],
)
def test_line_that_looks_right_is_reported_with_its_cause(line: str, printed: str) -> None:
    with pytest.raises(LocalError) as why:
        parse_toml(f"b = 1\n{line}\nc = 3\n")
    assert str(why.value).startswith("line 2: ") and printed in str(why.value)


def test_operator_is_not_added_to_a_file_in_another_encoding(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    home.config.mkdir(parents=True)
    home.operators_file.write_text("# keys\n", "utf-16")
    with pytest.raises(LocalError, match="authorized_operators: not UTF-8"):
        add_operator(home, Identity.generate().pub_openssh(), "admin", "ops2")
    assert home.operators_file.read_text("utf-16") == "# keys\n"


def test_operator_is_added_to_a_file_saved_by_windows(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    home.config.mkdir(parents=True)
    known, new = (Identity.generate().pub_openssh() for _ in range(2))
    home.operators_file.write_bytes(f"{known} ops1\r\n".encode("utf-8-sig"))
    assert not add_operator(home, known, "admin", "ops1") and add_operator(home, new, "admin", "ops2")
    assert [line.comment for line in parse_operators(home.operators_file.read_text("utf-8"))[0]] == [
        "ops1",
        "ops2",
    ]
