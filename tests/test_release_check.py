"""`make release-check` has a part for every long test, and resumes where it stopped."""

import subprocess

import pytest

from tests import release_check
from tests.drills.__main__ import DRILLS
from tests.needs import needs
from tests.release_check import JOURNEY, all_parts, files_matching, main, select


def test_every_drill_and_every_file_of_long_tests_is_in_exactly_one_part():
    arguments = [argument for command in all_parts().values() for argument in command]
    files = [
        file for folder in ("fleet", "hosts", "sim") for file in files_matching(f"tests/{folder}/test_*.py")
    ]
    assert [each for each in (*DRILLS, *files) if arguments.count(each) != 1] == [JOURNEY]
    assert JOURNEY in (release_check.ROOT / ".ci" / "run").read_text()


def test_name_selects_a_part_or_a_group():
    assert list(select(all_parts(), ["alone", "drills-1"])) == ["alone-agents", "alone-others", "drills-1"]
    with pytest.raises(SystemExit, match="host: no such part"):
        select(all_parts(), ["host"])


@needs("git")
def test_passed_parts_are_skipped_until_the_code_changes(tmp_path, monkeypatch):
    checkout = tmp_path / "checkout"
    checkout.mkdir()
    monkeypatch.setattr(release_check, "ROOT", checkout)
    monkeypatch.setattr(release_check, "PASSED", tmp_path / "passed")
    parts = {
        "good": ["sh", "-c", "echo good >>../log"],
        "bad": ["sh", "-c", "echo bad >>../log; test -e ../fixed"],
    }

    def commit():
        author = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
        for words in (["init"], ["add", "."], [*author, "commit", "--allow-empty", "-m", "step"]):
            subprocess.run(["git", *words], cwd=checkout, check=True, capture_output=True)

    def run(*names):
        (tmp_path / "log").write_text("")
        return main(parts, names), (tmp_path / "log").read_text().split()

    commit()
    assert run() == (1, ["good", "bad"])
    (tmp_path / "fixed").touch()
    assert run() == (0, ["bad"])
    assert run() == (0, [])
    assert run("good") == (0, ["good"])
    (checkout / "change").touch()
    assert run() == run() == (0, ["good", "bad"])
    commit()
    assert run() == (0, ["good", "bad"])
