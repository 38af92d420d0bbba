"""Real agents whose state is on a full or read-only disk, and what they delete there by themselves."""

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.exec.running_commands import spare_folder
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_daemons import apply_spec, wait_for_states
from tests.needs import small_disk
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = '[[daemon]]\nname = "talker"\non = "node=ill"\ncommand = ["sh", "-c", "echo last words; exec sleep 3600"]\n'


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    with small_disk(tmp_path / "disk", "24m") as disk:
        yield disk


@pytest.fixture
def ill(disk: Path, fleet: Fleet, tmp_path: Path) -> Agent:
    """A node with its folder on `disk` and one daemon, beside the node `well`."""
    (fleet.home / "state" / "alpha").mkdir(parents=True, exist_ok=True)
    (fleet.home / "state" / "alpha" / "ill").symlink_to(disk)
    ill, _ = fleet.boot("ill", "well")
    apply_spec(fleet, tmp_path, SPEC, via="well")
    wait_for_states(fleet, "well", ill_talker="running")
    return ill


def fill(disk: Path) -> Path:
    with (disk / "filler").open("ab", buffering=0) as filler, contextlib.suppress(OSError):
        while True:
            filler.write(bytes(4096))
    return disk / "filler"


def remount(disk: Path, mode: str) -> None:
    subprocess.run(["mount", "-o", f"remount,{mode}", str(disk)], check=True)


def wait_for_reason(fleet: Fleet, text: str) -> None:
    wait_until(lambda: fleet.rows("well").get("ill", {}).get("state") == "degraded", "it is degraded")
    wait_until(lambda: text in fleet.qd("node", "ill", "--via", "well").stdout, "the disk is the reason")


def wait_for_recovery(fleet: Fleet) -> None:
    wait_until(lambda: fleet.qd("cordon", "ill", "--via", "well").returncode == 0, "it takes commands again")
    wait_until(lambda: fleet.rows("well")["ill"]["cordoned"], "the other node sees its news")
    wait_for_states(fleet, "well", ill_talker="running")


def test_full_disk_takes_restart_and_the_commands_that_make_room(
    fleet: Fleet, ill: Agent, disk: Path
) -> None:
    filler = fill(disk)
    done = fleet.qd("restart", "ill/talker", "--via", "well")
    assert done.returncode == 0, done.stdout + done.stderr
    fill(disk)
    done = fleet.qd("run", "ill", "--via", "well", "--", "sh", "-c", f"cat /dev/zero >>{filler}; ls {disk}")
    assert done.returncode == 0 and "filler" in done.stdout, done.stdout + done.stderr
    fill(disk)
    done = fleet.qd("run", "ill", "--via", "well", "--", "rm", str(filler))
    assert done.returncode == 0 and not filler.exists(), done.stdout + done.stderr
    ill.stop()
    shutil.rmtree(str(spare_folder(int(ill.events[0]["id"], 16))))


def test_start_on_a_read_only_disk_is_shown_elsewhere_and_ends_with_it(
    fleet: Fleet, ill: Agent, disk: Path
) -> None:
    ill.stop()
    remount(disk, "ro")
    ill.start()
    wait_for_reason(fleet, "is read-only, so commands are refused")
    done = fleet.qd("cordon", "ill", "--via", "well")
    assert done.returncode != 0 and "is read-only" in done.stdout + done.stderr
    assert (
        "WRONG  ill: state: degraded: the state disk is read-only"
        in fleet.qd("doctor", "--via", "well").stdout
    )
    remount(disk, "rw")
    wait_for_recovery(fleet)


def test_start_after_a_crash_on_a_full_disk_without_reserve_keeps_the_daemon(
    fleet: Fleet, ill: Agent, disk: Path
) -> None:
    pid = wait_for_states(fleet, "well", ill_talker="running")["ill", "talker"]["pid"]
    ill.signal(signal.SIGKILL)
    ill.wait_exit()
    for piece in disk.glob("reserve*"):
        piece.unlink()
    filler = fill(disk)
    ill.start()
    wait_for_reason(fleet, "is full, so commands are refused")
    filler.unlink()
    wait_for_recovery(fleet)
    assert wait_for_states(fleet, "well", ill_talker="running")["ill", "talker"]["pid"] == pid


def test_log_of_a_former_daemon_is_read_for_a_week_and_then_deleted(fleet: Fleet, tmp_path: Path) -> None:
    (ill,) = fleet.boot("ill")
    apply_spec(fleet, tmp_path, SPEC, via="ill")
    wait_until(lambda: "last words" in fleet.qd("logs", "ill/talker").stdout, "it has written")
    apply_spec(
        fleet,
        tmp_path,
        '[[daemon]]\nname = "other"\non = "node=ill"\ncommand = ["sleep", "3600"]\n',
        via="ill",
    )
    folder = fleet.home / "state" / "alpha" / "ill" / "daemons" / "talker"
    wait_until(lambda: not (folder / "run.json").exists(), "it has ended")
    ill.stop()
    ill.start().wait("node.ready")
    wait_until((folder / "left").exists, "its week has begun")
    assert "last words" in fleet.qd("logs", "ill/talker").stdout
    ill.stop()
    for path in folder.iterdir():
        os.utime(path, (0, 0))
    ill.start()
    wait_until(lambda: not folder.exists(), "it is deleted")
    assert (folder.parent / "other").exists()
