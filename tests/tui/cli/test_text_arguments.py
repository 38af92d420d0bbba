import pytest

from tests.tui.cli.run_qd import Qd, one_line

ODD = "caf\udce9"


@pytest.mark.parametrize(
    "words",
    [
        ("cordon", "n1", "--reason", ODD),
        ("copy", "motd", f"n1:/{ODD}"),
        ("logs", "n1", "--grep", ODD),
        ("nodes", "--via", ODD),
        ("run", "n1", "--confirm", "5m", "--undo", f"rm {ODD}", "--", "true"),
        ("search", ODD),
        ("tag", "n1", f"zone={ODD}"),
    ],
    ids=lambda words: words[0],
)
def test_argument_that_is_not_utf8_is_refused_in_one_line(qd: Qd, words: tuple[str, ...]) -> None:
    assert qd(*words) == 2
    assert "caf\\xe9: not UTF-8, and nodes accept only text" in one_line(qd.err)


def test_missing_local_file_is_named_with_its_byte(qd: Qd) -> None:
    assert qd("apply", f"{ODD}.toml") == 2
    assert "caf\\xe9.toml: " in one_line(qd.err) and "UTF-8" not in qd.err


@pytest.mark.parametrize("option", ["--port", "--kind", "--tag"])
def test_error_in_an_option_shows_its_byte(qd: Qd, option: str) -> None:
    assert qd("agent", "--mesh", "lab", option, ODD) == 2
    assert "caf\\xe9" in one_line(qd.err)


def test_error_of_the_command_line_itself_shows_its_byte(qd: Qd) -> None:
    assert qd("events", "--limit", ODD) == 2
    assert "caf\\xe9" in one_line(qd.err)


@pytest.mark.parametrize(
    ("undo", "operator"),
    [
        ("rm a; rm b", ";"),
        ("nft flush ruleset && true", "&&"),
        ("iptables-restore </root/rules", "<"),
        ("sh -c 'rm a; rm b'", None),
        ('sh -c "echo \\" >a"', None),
        (r"find . -exec rm {} \;", None),
    ],
)
def test_undo_that_is_written_for_a_shell_is_refused(qd: Qd, undo: str, operator: str | None) -> None:
    assert qd("run", "n1", "--undo", undo, "--", "true") == 2
    assert (f"`{operator}`" in qd.err and "sh -c" in qd.err) if operator else ("shell" not in qd.err)
