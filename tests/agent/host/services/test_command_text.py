"""Tests that command lines show the names of variables, and never their values."""

import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.host.services.command_text import argv_text, shell_text


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("A=1 B='x y' job --level=3", "A=••• B=••• job --level=3"),
        ('export A="x \\" y"; job', "export A=•••; job"),
        ("docker run -e 'A=x y' -eB=z --env=C=z app", "docker run -e 'A=•••' -eB=••• --env=C=••• app"),
        ("sh -c 'A=x job'", "sh -c 'A=•••'"),
        ("cd /&&A=x job", "cd /&&A=••• job"),
        ("A=$(printf 'x y') job", "A=••• job"),
        ("mysqldump --password=hunter2 shop", "mysqldump --password=••• shop"),
        ("curl https://example.org/?page=2", "curl https://example.org/?page=2"),
    ],
)
def test_assignments_and_passwords_are_hidden(command: str, shown: str) -> None:
    assert shell_text(command) == shown


def test_value_that_a_command_repeats_is_replaced_by_its_variable() -> None:
    environment = ["DB=correct horse", "SHELL=/bin/bash", "N=1"]
    assert (
        argv_text(["/bin/bash", "-c", "job -x correct horse 1"], environment) == "/bin/bash -c 'job -x $DB 1'"
    )


@given(st.text("Z '\"\\;=$\n", min_size=1))
def test_no_part_of_a_value_is_shown(value: str) -> None:
    assert "Z" not in argv_text(["env", f"A={value}", "job"])
    assert "Z" not in shell_text(f"A={shlex.quote(value)} job")
    assert "Z" not in argv_text(["sh", "-c", f"cd /; A={shlex.quote(value)} job"])
