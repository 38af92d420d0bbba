"""`make release-check` has a part for every long test, and remembers which have passed."""

import subprocess

import pytest

from tests import release_check
from tests.drills.__main__ import DRILLS
from tests.needs import need
from tests.release_check import JOURNEY, RECORD, all_parts, files_matching, main, select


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


class Checkout:
    """A repository with two parts in its gate and two in its rotation. A part fails while a file of its name exists."""

    def __init__(self, folder):
        self.folder = folder
        self.root = folder / "checkout"
        (self.root / "tests").mkdir(parents=True)
        (self.root / RECORD).write_text("{}")
        names = ("ci", "upgrade", "drills", "soak")
        self.parts = {name: ["sh", "-c", f"echo {name} >>../log; test ! -e ../{name}"] for name in names}
        self.commit("first")

    def commit(self, code):
        (self.root / "code").write_text(code)
        author = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
        for words in (["init"], ["add", "."], [*author, "commit", "-m", "step"]):
            subprocess.run(["git", *words], cwd=self.root, check=True, capture_output=True)

    def run(self, *names):
        (self.folder / "log").write_text("")
        return main(self.parts, names), (self.folder / "log").read_text().split()


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    need("git")
    checkout = Checkout(tmp_path)
    monkeypatch.setattr(release_check, "ROOT", checkout.root)
    monkeypatch.setattr(release_check, "GATE", {name: checkout.parts[name] for name in ("ci", "upgrade")})
    return checkout


def test_passed_parts_of_the_gate_are_skipped_until_the_code_changes(checkout, tmp_path):
    (tmp_path / "upgrade").touch()
    assert checkout.run() == (1, ["ci", "upgrade"])
    (tmp_path / "upgrade").unlink()
    assert checkout.run() == (0, ["upgrade"])
    checkout.commit("first")  # only the record
    assert checkout.run() == (0, [])

    (tmp_path / "ci").touch()
    assert checkout.run("ci") == checkout.run() == (1, ["ci"])
    (tmp_path / "ci").unlink()
    (checkout.root / "code").write_text("second")
    assert checkout.run() == checkout.run() == (0, ["ci", "upgrade"])
    checkout.commit("second")
    assert checkout.run() == (0, ["ci", "upgrade"])


def test_rotation_begins_with_the_oldest_pass_and_keeps_its_commit(checkout, tmp_path, capsys):
    checkout.run("drills")
    first = release_check.clean_commit()
    checkout.commit("second")
    (tmp_path / "drills").touch()
    assert checkout.run("rotation") == (1, ["soak", "drills"])

    checkout.commit("third")
    checkout.run("list")
    assert f"drills passed on {first[:9]}" in " ".join(capsys.readouterr().out.split())
    assert checkout.run("rotation") == (1, ["drills", "soak"])
