"""Run files: reading a folder neither fails nor blocks, whatever is in it."""

import base64
import json
import os
import shutil
from pathlib import Path

import psutil
import pytest

from agent.mesh.admission.bootstrap import create_mesh
from agent.system.home import Boot, Home, RunEntry, make_identity, make_secret, read_secret, write_private
from discovery.errors import LocalError
from tui.cli.commands.setup.doctor import local_checks

GOOD = {
    "pid": os.getpid(),
    "start": psutil.Process().create_time(),
    "id": "00112233445566ff",
    "pub": "",
    "name": "a",
    "mesh": "alpha",
    "kind": "compute",
    "addr": "127.0.0.1:7420",
}


@pytest.fixture(autouse=True)
def current_start_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The start time of a process moves if the clock was set since this module was imported."""
    monkeypatch.setitem(GOOD, "start", psutil.Process().create_time())


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home.open(tmp_path)
    home.run.mkdir()
    return home


def test_run_file_of_this_process_is_found(home: Home) -> None:
    home.run_file("alpha", "a").write_text(json.dumps(GOOD))
    assert [e.name for e in home.running()] == ["a"]
    assert home.running()[0].host_port == ("127.0.0.1", 7420)


@pytest.mark.parametrize(
    "change",
    [
        {"pid": -1},
        {"pid": 0},
        {"pid": 2**40},
        {"pid": 2**90},
        {"start": 1e308},
        {"addr": ""},
        {"addr": "nonsense"},
        {"addr": ":7420"},
        {"addr": "127.0.0.1:99999"},
        {"name": None},
    ],
)
def test_run_file_of_no_node_is_ignored(home: Home, change: dict[str, object]) -> None:
    home.run_file("alpha", "a").write_text(json.dumps(GOOD | change))
    assert home.running() == []


@pytest.mark.parametrize("content", [b"", b"{", b"[]", b"\xff\xfe", b"[" * 100_000])
def test_run_file_with_garbage_is_ignored(home: Home, content: bytes) -> None:
    path = home.run_file("alpha", "a")
    path.write_bytes(content)
    assert RunEntry.read(path) is None
    assert home.running() == []


def test_run_file_that_is_no_regular_file_is_ignored_without_blocking(home: Home) -> None:
    os.mkfifo(home.run / "alpha.fifo.json")
    (home.run / "alpha.folder.json").mkdir()
    (home.run / "alpha.endless.json").symlink_to("/dev/zero")
    (home.run / "alpha.nowhere.json").symlink_to("/nowhere/at/all")
    assert home.running() == []


def test_key_that_cannot_be_written_is_reported_with_its_path(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(LocalError, match="file/key: "):
        make_identity(tmp_path / "file" / "key", "nobody")


@pytest.fixture
def login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """XDG directories, and that of a login that is there."""
    monkeypatch.delenv("QD_HOME", raising=False)
    for name in ("config", "state", "runtime"):
        monkeypatch.setenv(
            f"XDG_{name.upper()}_{'DIR' if name == 'runtime' else 'HOME'}", str(tmp_path / name)
        )
    return tmp_path / "runtime"


def write_down(paths: tuple[Path, ...], **change: object) -> None:
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(GOOD | change))


def test_node_is_found_with_and_without_a_login_and_after_its_end(
    login: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_down(Home.open().run_files("alpha", "a"))
    assert len(list(login.glob("quarterdeck/alpha.a.json"))) == 1, "earlier builds look there"
    assert [e.name for e in Home.open().running()] == ["a"]
    shutil.rmtree(login)
    assert [e.name for e in Home.open().running()] == ["a"]
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    assert [e.name for e in Home.open().running()] == ["a"]


def test_runtime_directory_of_another_user_is_not_used(login: Path) -> None:
    """`su` keeps the variable that names it."""
    if os.geteuid() == 0:
        pytest.skip("root may enter every directory")
    login.mkdir(mode=0)
    assert Home.open().run == Home.open().state / "run"
    assert Home.open().running() == []


def test_node_is_found_by_its_run_file_in_the_runtime_directory_alone(login: Path) -> None:
    home = Home.open()
    identity = make_identity(home.node_dir("alpha", "compute") / "identity_ed25519", "alpha compute")
    mine = base64.b64encode(identity.pub).decode()
    write_down((home.run / "alpha.a.json",), pub=mine)
    write_down((home.run / "alpha.b.json",), name="b", pub=base64.b64encode(bytes(32)).decode())
    assert [e.name for e in home.running()] == ["a"], "b is of a home with other directories"


def test_node_is_found_after_the_clock_was_set(home: Home) -> None:
    start = psutil.Process().create_time()
    boot = Boot.of(os.getpid(), start)
    assert boot is not None
    then = {"start": start - 9_000, "boot": {"id": boot.id, "at": boot.at - 9_000}}
    write_down((home.run_file("alpha", "a"),), **then)
    write_down((home.run_file("alpha", "b"),), **{**then, "start": start}, name="b")
    write_down(
        (home.run_file("alpha", "c"),), **then | {"boot": {"id": "x", "at": boot.at - 9_000}}, name="c"
    )
    assert [e.name for e in home.running()] == ["a"]


def test_private_file_is_never_written_through_a_link(tmp_path: Path) -> None:
    other, path = tmp_path / "other", tmp_path / "run.json"
    other.write_text("untouched")
    (tmp_path / f".run.json.{os.getpid()}.tmp").symlink_to(other)
    path.symlink_to(other)
    write_private(path, b"ours")
    assert other.read_text() == "untouched" and path.read_bytes() == b"ours" and not path.is_symlink()


@pytest.mark.parametrize(
    "text",
    [
        "disk_budget = 500",
        'metrics = "abc"',
        "port = 99999",
        'rtt_limit = "fast"',
        'tag = "zone"',
        "[console]\nbell = 3",
    ],
)
def test_config_that_stops_an_agent_fails_the_check(tmp_path: Path, text: str) -> None:
    home = Home.open(tmp_path)
    create_mesh(home, "lab")
    (home.config / "config.toml").write_text(text)
    (check,) = [check for check in local_checks(home, []) if check["what"] == "config"]
    assert check["ok"] is False and text.split()[-3] in check["text"]


def test_emptied_config_fails_the_check(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    create_mesh(home, "lab")
    file = home.config / "config.toml"
    reported = {}
    for text in ("", 'mesh = "lab"\n'):
        file.write_text(text)
        reported[text] = next(check for check in local_checks(home, []) if check["what"] == "config")["ok"]
    assert list(reported.values()) == [None, True]


@pytest.mark.parametrize("mode", [0o640, 0o604])
def test_secret_file_that_others_can_read_is_refused(tmp_path: Path, mode: int) -> None:
    path = tmp_path / "backbone.key"
    make_secret(path)
    path.chmod(mode)
    with pytest.raises(LocalError, match="other users can read it"):
        read_secret(path, "backbone key")
