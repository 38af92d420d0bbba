"""Tests of root's work on the container's volume."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from discovery.errors import LocalError
from tui.container.account import PRIVATE_ID
from tui.container.volume import Volume

pytestmark = [pytest.mark.needs(root=True), pytest.mark.slow]


@pytest.fixture
def image(tmp_path: Path) -> Path:
    (tmp_path / "image/lib").mkdir(parents=True)
    (tmp_path / "image/lib/old.py").write_text("1")
    return tmp_path / "image"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "volume/@eaDir").mkdir(parents=True)
    return tmp_path / "volume"


def prepare(folder: Path, image: Path, uid: int = 99) -> int:
    volume = Volume(folder)
    volume.prepare(image, uid)
    return volume.agent_uid()


def test_newer_image_replaces_the_code_and_keeps_the_home_and_its_user(folder: Path, image: Path) -> None:
    prepare(folder, image)
    (folder / "home/key").write_text("secret")
    (image / "lib/old.py").rename(image / "lib/new.py")
    assert prepare(folder, image, uid=998) == 99
    assert [path.name for path in (folder / "code/lib").iterdir()] == ["new.py"]
    assert (folder / "home/key").read_text() == "secret"


def test_noexec_volume_is_refused(folder: Path, image: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=os.ST_NOEXEC))
    with pytest.raises(LocalError, match="mounted noexec"):
        prepare(folder, image)
    assert not (folder / "code").exists()


def test_same_image_writes_nothing(folder: Path, image: Path) -> None:
    def change_times() -> list[int]:
        return [path.stat().st_ctime_ns for path in (folder, *sorted(folder.rglob("*")))]

    prepare(folder, image)
    before = change_times()
    prepare(folder, image)
    assert change_times() == before


def test_interrupted_start_is_completed(folder: Path, image: Path) -> None:
    prepare(folder, image)
    (folder / "code/stamp").unlink()
    (folder / "code/lib/old.py").write_text("")
    os.chown(folder / "home", 0, 0)
    assert prepare(folder, image) == 99
    assert (folder / "code/lib/old.py").read_text() == "1"


@pytest.mark.parametrize("name", ["photos", "code", "home"])
def test_folder_with_other_data_is_left_alone(folder: Path, image: Path, name: str) -> None:
    (folder / name).mkdir()
    with pytest.raises(LocalError, match=f"other files, such as '{name}'"):
        prepare(folder, image)
    assert folder.stat().st_gid == 0


@pytest.mark.parametrize("name", ["code", "home"])
def test_link_is_not_followed(folder: Path, image: Path, tmp_path: Path, name: str) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    os.chown(folder, 0, PRIVATE_ID)
    (folder / name).symlink_to(elsewhere)
    with pytest.raises(LocalError, match=f"`{name}` is not a folder"):
        prepare(folder, image)
    assert (elsewhere.stat().st_uid, list(elsewhere.iterdir())) == (0, [])


def test_home_that_was_restored_for_root_is_refused(folder: Path, image: Path) -> None:
    prepare(folder, image)
    (folder / "home/key").touch()
    os.chown(folder / "home", 0, 0)
    with pytest.raises(LocalError, match="cp -a"):
        prepare(folder, image)
