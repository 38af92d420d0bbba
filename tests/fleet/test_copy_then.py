"""Tests that `qd copy --then` changes one host at a time, and that a host whose command fails gets its files back."""

import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from docs.json_keys import keys_of
from tests.fleet.harness import Fleet
from tests.fleet.test_confirm import stored
from tests.fleet.test_run_and_copy import start_qd
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

RELOAD = """#!/bin/sh
cd {folder}
echo "$QD_NODE $(cat etc/conf/site)" >>log
until test -e go; do sleep 0.02; done
! grep typo etc/conf/site
"""


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with Fleet(tmp_path_factory.mktemp("two") / "home") as fleet:
        fleet.init()
        fleet.converged(fleet.boot("a", "b"))
        yield fleet


@dataclass
class Site:
    """A configuration that both agents share. Its reload logs the host and the text, and waits for the file `go`."""

    folder: Path

    def copy_words(self, text: str, selector: str = "all") -> list[str]:
        (self.folder / "conf/site").write_text(f"{text}\n")
        return [
            "copy",
            f"{self.folder}/conf",
            f"{selector}:{self.folder}/etc/",
            "--then",
            f"{self.folder}/reload",
        ]

    def release(self) -> None:
        (self.folder / "go").touch()

    def log(self) -> list[str]:
        return (self.folder / "log").read_text().splitlines()

    def files(self) -> dict[str, str]:
        paths = (self.folder / "etc/conf").rglob("*")
        return {path.name: path.read_text().strip() if path.is_file() else "folder" for path in paths}


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    for folder in ("conf/extra", "etc/conf"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "conf/extra/added").write_text("added\n")
    (tmp_path / "etc/conf/site").write_text("old\n")
    (tmp_path / "log").touch()
    (tmp_path / "reload").write_text(RELOAD.format(folder=tmp_path))
    (tmp_path / "reload").chmod(0o755)
    yield Site(tmp_path)
    Site(tmp_path).release()


@pytest.mark.main_path
def test_typo_is_previewed_and_then_rolled_back_on_the_first_host(two: Fleet, site: Site) -> None:
    site.release()
    preview = two.qd(*site.copy_words("typo"), "--dry-run")
    assert preview.returncode == 0 and preview.stdout.startswith("a, b:\n"), preview.stderr
    assert "\n-old\n+typo\n" in preview.stdout and "extra/added: new file" in preview.stdout
    assert site.files() == {"site": "old"} and not site.log()

    done = two.qd(*site.copy_words("typo"))
    assert done.returncode == 1 and "failed with exit 1, so the previous state was restored" in done.stderr
    assert "\n  typo\ncopy b: not tried, because a failed" in done.stderr.replace("qd: ", "")
    assert site.files() == {"site": "old"} and site.log() == ["a typo", "a old"]

    rows = two.qd_json(*site.copy_words("good"))
    assert [(row["node"], row["status"]) for row in rows] == [("a", None), ("b", None), ("a", 0), ("b", 0)]
    assert rows[0].keys() == keys_of("copy").keys() and site.log()[2:] == ["a good", "b good"]
    assert site.files() == {"site": "good", "extra": "folder", "added": "added"}
    assert "a, b: no changes, but --then still runs" in two.qd(*site.copy_words("good"), "--dry-run").stdout


@pytest.mark.parametrize("flags", [("--at-once",), ("--confirm", "5m")])
def test_hosts_go_together_on_request(two: Fleet, site: Site, flags: tuple[str, ...]) -> None:
    copying = start_qd(two, *site.copy_words("good"), *flags)
    wait_until(lambda: len(site.log()) == 2, "both hosts run the command")
    assert two.qd("confirm").returncode == 0
    site.release()
    assert copying.wait(60) == 0 and site.files()["site"] == "good"
    wait_until(lambda: not any(map(stored, two.agents.values())), "no backup is left")


@pytest.mark.parametrize("text", ["typo", "good"])
@pytest.mark.parametrize("killed", ["qd", "agent"])
def test_host_finishes_alone_and_the_next_is_not_tried(
    two: Fleet, site: Site, killed: str, text: str
) -> None:
    a = two.agents["a"]
    copying = start_qd(two, *site.copy_words(text), "--via", "b")
    wait_until(site.log, "the command runs")
    if killed == "qd":
        copying.kill()
    else:
        a.signal(signal.SIGKILL)
        a.wait_exit()
    assert copying.wait(60) == (-signal.SIGKILL if killed == "qd" else 3)
    site.release()
    if killed == "agent":
        a.start()
    wait_until(lambda: not stored(a), "the host has finished the copy")
    assert site.log() == (["a typo", "a old"] if text == "typo" else ["a good"])
    assert site.files()["site"] == ("old" if text == "typo" else "good")
    two.converged(list(two.agents.values()))


def test_command_may_be_a_copied_program_and_must_exist(two: Fleet, tmp_path: Path) -> None:
    done = two.qd("copy", "/bin/true", f"a:{tmp_path}/program", "--then", f"{tmp_path}/program")
    assert done.returncode == 0, done.stderr
    done = two.qd("copy", "/bin/true", f"a:{tmp_path}/other", "--then", "/no/reload")
    assert done.returncode == 1 and "/no/reload" in done.stderr and not (tmp_path / "other").exists()


def test_hard_link_gets_the_new_content_and_leaves_no_backup(two: Fleet, site: Site) -> None:
    other = site.folder / "other"
    other.hardlink_to(site.folder / "etc/conf/site")
    without_then = site.copy_words("new", "a")[:-2]
    assert two.qd(*without_then).returncode == 0 and other.read_text() == "new\n"
    wait_until(lambda: not stored(two.agents["a"]), "no backup is left")


def test_more_files_than_descriptors_are_copied_by_one_op(two: Fleet, tmp_path: Path) -> None:
    for folder in ("small", "there"):
        (tmp_path / folder).mkdir()
    for number in range(2000):
        (tmp_path / "small" / f"f{number}").write_text(str(number))
    files = map(str, (tmp_path / "small").iterdir())
    assert start_qd(two, "copy", *files, f"b:{tmp_path}/there/", "--via", "a").wait(60) == 0
    assert subprocess.run(["diff", "-r", tmp_path / "small", tmp_path / "there"]).returncode == 0
    assert len([row for row in two.qd_json("audit", "--via", "b") if "/there/{" in str(row["reason"])]) == 1
