"""Drives, pools and sensors of a host that consists of files and two scripts."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.host.disk_lines import DiskError
from agent.host.hardware import logged_errors, programs
from agent.host.hardware.drives import (
    GONE,
    GONE_OR_RENAMED,
    MEMORY_CARD,
    NO_RIGHTS,
    NO_SMARTCTL,
    NOT_FOUND,
    VANISHED_LISTED_MS,
    read_drives,
)
from agent.host.hardware.read_host import read_host
from agent.host.hardware.readings import Device, Hardware, HardwareRequest
from agent.system.runtime.event_log import wall_ms
from discovery.time_units import DAY_MS
from tests.agent.host.hardware.fake_host import ASLEEP, FakeHost, ata

pytestmark = pytest.mark.real_time

POOL = """  pool: {0}
 state: {1}
  scan: {2}
config:

\tNAME        STATE     READ WRITE CKSUM
\t{0}        {1}       0     0     0
\t  mirror-0  {1}       0     0     0
\t    sda     ONLINE       0     0     {3}
\t    sdb     {4}
\tspares
\t  sdc       {5}

errors: No known data errors
"""
SOUND = "ONLINE       0     0     0"


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeHost:
    made = FakeHost(tmp_path)
    monkeypatch.setenv("PATH", str(made.bin))
    return made


def read(host: FakeHost, before: Hardware | None = None, **more: Any) -> Hardware:
    asked = {"drives": "all", "known": before.known if before else [], "root": str(host.root), **more}
    return read_host(HardwareRequest(**asked, past=(before or Hardware()).past))


def verdicts(found: Hardware) -> dict[str, tuple[str, str | None]]:
    return {device.name: (device.state, device.reason) for device in found.devices}


def test_without_smartctl_real_disks_are_unknown_and_virtual_ones_are_left_out(host: FakeHost) -> None:
    models = {
        "sda": "WDC WD40",
        "sdb": "QEMU HARDDISK",
        "vda": "",
        "nvme0n1": "Amazon Elastic Block Store",
        "nvme1n1": "SSD",
    }
    host.write({f"sys/block/{name}/device/model": model for name, model in models.items()})
    assert verdicts(read(host)) == {}  # as in a container
    host.write({f"dev/{name}": "" for name in models})
    assert verdicts(read(host)) == dict.fromkeys(("/dev/nvme1", "/dev/sda"), ("unknown", NO_SMARTCTL))


def test_drive_that_tells_nothing_is_unknown_with_the_reason(host: FakeHost) -> None:
    denied = {
        "smartctl": {
            "messages": [{"string": "open device: /dev/sda failed: Permission denied", "severity": "error"}]
        }
    }
    host.drives(sda=denied, sdb=[1], sdc=ASLEEP, sdd=ata(model="VBOX HARDDISK"), sde=ata())
    assert verdicts(read(host, ignored=("/dev/sde",))) == {
        "/dev/sda": ("unknown", NO_RIGHTS),
        "/dev/sdb": ("unknown", "smartctl's output can't be read"),
        "/dev/sdc": ("unknown", "asleep, and not woken"),
    }
    assert [" -n standby " in words for words in host.asked()] == [True] * 4


def test_each_real_disk_has_a_row_and_a_setting_says_how_to_ask_it(host: FakeHost) -> None:
    host.drives(sda={"smartctl": {"messages": [{"string": "Device is in SLEEP mode, exit(2)"}]}})
    host.write(
        {
            "sys/block/sdb/device/model": "My Bridge",
            "sys/block/mmcblk0/stat": "",
            "dev/sdb": "",
            "dev/mmcblk0": "",
        }
    )
    host.write({"bin/sdb.json": json.dumps(ata())})
    assert verdicts(read(host)) == {
        "/dev/sda": ("unknown", "the drive doesn't report its power mode"),
        "/dev/sdb": ("unknown", NOT_FOUND),
        "/dev/mmcblk0": ("unknown", MEMORY_CARD),
    }
    assert verdicts(read(host, drive_types=("My Bridge=sat",)))["/dev/sdb"] == ("ok", None)
    assert any(words.endswith("-d sat /dev/sdb") for words in host.asked())


def test_errors_in_the_log_count_only_for_a_disk_in_use(host: FakeHost) -> None:
    host.write({"dev/vda": "", "sys/block/vda/vda1/partition": "1", "sys/block/vda/vda1/dev": "254:1"})
    host.write({"dev/vdb": "", "sys/block/vdb/dev": "254:16", "dev/vdc": "", "sys/block/vdc/dev": "254:32"})
    host.write(
        {"proc/self/mountinfo": "2 1 254:1 / / rw - ext4 /dev/vda1 rw", "proc/swaps": "/dev/vdb partition"}
    )
    errors = [DiskError(disk, "I/O error", wall_ms() - 90_000, 1) for disk in ("vda", "vdb", "vdc")]
    assert verdicts(read(host)) == {}
    found = read(host, read(host, errors=errors), errors=[DiskError("vda", "I/O error", wall_ms(), 2)])
    assert {each.name: each.state for each in found.devices} == {"/dev/vda": "failing", "/dev/vdb": "warning"}


@pytest.mark.parametrize(
    ("days", "states"),
    [((1, 3), "warning warning ok"), ((1, 1.5, 6), "failing failing ok"), ((1, 1), "warning warning ok")],
)
def test_errors_in_the_log_count_for_a_week_after_the_last(days: tuple[float, ...], states: str) -> None:
    errors = [DiskError("vda", "I/O error", round(day * DAY_MS), 1) for day in days]
    known = logged_errors.with_errors(None, errors, errors[-1].at_ms)
    drive = Device("drive", "/dev/vda", "unknown")
    found = [logged_errors.apply_errors(drive, known, known.at_ms + later * DAY_MS) for later in (0, 6, 7)]
    assert [each.state for each in found] == states.split() and found[-1].lapse == "no new errors for a week"


def test_program_that_hangs_gives_unknown(host: FakeHost, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "PROGRAM_TIMEOUT_S", 0.05)
    host.program("zpool", "#!/bin/sh\nexec /bin/sleep 60")
    host.write({"proc/spl/kstat/zfs/tank/state": "SUSPENDED", "proc/spl/kstat/zfs/boot/state": "ONLINE"})
    why = "zpool did not respond within 0.05 s"
    assert verdicts(read(host)) == {"boot": ("unknown", why), "tank": ("failing", f"suspended; {why}")}


def test_counts_follow_a_drive_through_sleep_and_to_another_name(host: FakeHost) -> None:
    host.drives(sda=ata(3), sdb=ata(50, serial="S2"))
    found = read(host)
    host.drives(sda=ASLEEP, sdb=[])
    found = read(host, found)
    assert verdicts(found)["/dev/sda"] == ("ok", "3 replaced sectors; asleep, and not woken")
    host.drives(sda=ata(50, serial="S2"), sdb=ata(4), sdc=ata(70, serial="new"))
    assert [device.state for device in read(host, found).devices] == ["ok", "failing", "ok"]


def test_failing_drive_that_stops_answering_has_not_recovered(host: FakeHost) -> None:
    host.drives(sda=ata(passed=False))
    found = read(host)
    dead = {"smartctl": {"messages": [{"string": "No such device", "severity": "error"}]}}
    for report in ([1], {}, ata(passed=None), dead):
        host.drives(sda=report)
        found = read(host, found)
        assert [device.state for device in found.devices] == ["failing"]
    assert found.devices[0].reason == "the drive itself reports a failure; now: No such device"
    host.write({"bin/scan": "?"})
    assert verdicts(read(host, found))["/dev/sda"][0] == "failing"
    host.drives(sda=ata(passed=None, serial="new"))
    assert verdicts(read(host, found))["/dev/sda"][0] == "unknown"
    host.drives(sda=dead, sdb=ata(passed=False))
    assert [device.state for device in read(host, found).devices] == ["unknown", "failing"]


def test_drive_that_has_gone_keeps_its_row_for_a_week_or_until_a_new_one_comes(host: FakeHost) -> None:
    host.drives(sda=ata(passed=False), sdb=ata(serial="S2"), sdc=ata(serial="S3"))
    found = read(host)
    host.drives(sda=ata(serial="S2"))  # as after a boot
    gone = {
        "S1": ("failing", f"the drive itself reports a failure; {GONE_OR_RENAMED}"),
        "/dev/sdc": ("unknown", GONE),
    }
    for _ in range(2):
        found = read(host, found)
        assert verdicts(found) == {"/dev/sda": ("ok", None), **gone}
    assert list(verdicts(read(host, found, ignored=("S1", "S2")))) == ["/dev/sdc"]
    later = read_drives(
        HardwareRequest("all", found.known, root=str(host.root)), wall_ms() + VANISHED_LISTED_MS, 1e9
    )
    assert list(verdicts(later)) == ["/dev/sda"]
    host.drives(sda=ata(serial="S2"), sdb=ata(serial="new"))
    assert list(verdicts(read(host, read(host, found)))) == ["/dev/sda", "/dev/sdb"]


def test_sleeping_drive_does_not_inherit_a_verdict_with_its_name(host: FakeHost) -> None:
    host.drives(sda=ata(passed=False))
    found = read(host)
    host.drives(sda=ASLEEP, sdb=ata(passed=False))
    assert [device.state for device in read(host, found).devices] == ["unknown", "failing"]


def test_disk_without_traffic_is_left_to_fall_asleep(host: FakeHost) -> None:
    host.drives(sda=ata())
    host.write({"sys/block/sda/queue/rotational": "1", "sys/block/sda/stat": "1 0 8 0 1 0 8 0"})
    found = read(host, read(host, drives="used"), drives="used")
    assert len(host.asked()) == 1 and found.devices[0].state == "ok"
    host.write({"sys/block/sda/stat": "1 0 8 0 2 0 16 0"})
    read(host, found, drives="used")
    assert len(host.asked()) == 1


def test_usb_disk_is_asked_only_right_after_traffic(host: FakeHost) -> None:
    host.drives(sda=ata())
    host.write({"sys/devices/usb2/2-1/sda/queue/rotational": "1", "sys/block/x": ""})
    (host.root / "sys/block/sda").symlink_to("../devices/usb2/2-1/sda")
    assert (read(host).waiting, host.asked()) == (["sda"], [])
    assert verdicts(read(host, busy=["sda"])) == {"/dev/sda": ("ok", None)}


def test_pool_fails_when_degraded_and_a_scrub_is_no_trouble(host: FakeHost) -> None:
    pools = [
        ("calm", "ONLINE", "scrub in progress since Sun\n\t0B repaired, 12.50% done", "2", SOUND, "AVAIL"),
        ("hurt", "DEGRADED", "none requested", "0", "FAULTED     12     0     0  too many errors", "INUSE"),
        ("bare", "ONLINE", "none requested", "0", SOUND, "UNAVAIL"),
    ]
    host.write({"bin/status": "\n".join(POOL.format(*pool) for pool in pools)})
    host.program("zpool", '#!/bin/sh\n/bin/cat "${0%/*}/status"')
    host.write({f"sys/fs/btrfs/{name}/missing": "0" for name in ("one/devinfo/1", "two/devinfo/1")})
    host.write({"sys/fs/btrfs/two/devinfo/2/missing": "1", "sys/fs/btrfs/two/label": "data"})
    assert verdicts(read(host)) == {
        "calm": (
            "warning",
            "scrubbing, 12.50 %; older errors: 2 wrong checksums on sda (`zpool clear calm` clears them)",
        ),
        "hurt": ("failing", "degraded; sdb is faulted"),
        "bare": ("warning", "sdc is unavail"),
        "data": ("failing", "degraded: it lacks device 2, of 2 devices"),
    }
    host.write({"bin/status": "no pools available\n"})
    assert list(verdicts(read(host))) == ["data"]


def test_idle_pool_fails_when_the_device_of_a_member_goes(host: FakeHost) -> None:
    host.write(
        {"bin/status": POOL.format("tank", "ONLINE", "none", "0", SOUND, "AVAIL"), "dev/disk/by-id/sdb": ""}
    )
    host.program("zpool", '#!/bin/sh\n/bin/cat "${0%/*}/status"')
    assert verdicts(found := read(host)) == {"tank": ("ok", None)}
    (host.root / "dev/disk/by-id/sdb").unlink()
    assert verdicts(read(host, read(host, found))) == {"tank": ("failing", "sdb is unplugged")}


@pytest.mark.parametrize(
    ("script", "state"),
    [
        ("echo 'vg-a: 0 8 raid raid1 2 AA 8/8'", "ok"),
        ("echo 'vg-a: 0 8 raid raid1 2 AD 8/8'", "failing"),
        ("exit 1", "unknown"),
    ],
)
def test_mirrored_volume_is_ok_only_if_dmsetup_says_so(
    host: FakeHost, monkeypatch, script: str, state: str
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    host.program("dmsetup", f"#!/bin/sh\n{script}")
    for number, name in enumerate(("vg-a", "vg-a_rimage_0", "vg-b_vorigin")):
        at = f"sys/block/dm-{number}"
        host.write({f"{at}/dm/name": name, f"{at}/dm/uuid": "LVM-1", f"dev/dm-{number}": ""})
        host.write({f"{at}/slaves/sda": ""} if number < 2 else {})
    assert verdicts(read(host))["vg"][0] == state


@pytest.mark.parametrize(
    ("name", "target", "state"),
    [
        ("vg-a", "zero", "ok"),
        ("vg-a", "error", "ok"),
        ("vg-a", "linear", "failing"),
        ("vg-a-missing_0_0", "error", "failing"),
    ],
)
def test_volume_without_a_disk_fails_unless_it_was_made_so(
    host: FakeHost, monkeypatch, name: str, target: str, state: str
) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    host.program("dmsetup", f"#!/bin/sh\necho '{name}: 0 8192 {target} '")
    host.write({"sys/block/dm-0/dm/name": name, "sys/block/dm-0/dm/uuid": "LVM-1", "dev/dm-0": ""})
    assert verdicts(read(host))["vg"][0] == state


def test_sensor_has_its_own_limit_and_phantoms_are_left_out(host: FakeHost) -> None:
    chips = {
        "hwmon0": {"name": "nic", "temp1_input": "91000", "temp1_crit": "110000"},
        "hwmon1": {"name": "nic", "temp1_input": "61000", "temp1_max": "60000", "temp1_crit": "90000"},
        "hwmon2": {"name": "ssd", "temp1_input": "40000", "temp1_max": "65261850", "temp2_input": "-273150"},
        "hwmon3": {"name": "board", "temp1_input": "112000", "temp1_label": "AUXTIN1", "temp1_max": "80000"},
        "hwmon4": {"name": "drivetemp", "temp1_input": "30000"},
    }
    host.write(
        {
            f"sys/class/hwmon/{chip}/{name}": text
            for chip, files in chips.items()
            for name, text in files.items()
        }
    )
    assert verdicts(read(host)) == {
        "nic": ("ok", "its limit is 110 °C"),
        "nic (2)": ("warning", "above its limit of 60 °C"),
        "ssd temp1": ("ok", None),
    }


def test_bytes_that_are_not_text_can_be_sent(host: FakeHost) -> None:
    host.drives(sda={})
    host.program("zpool", '#!/bin/sh\n/bin/cat "${0%/*}/status"')
    host.write({"sys/class/hwmon/hwmon\udce9/temp1_input": "40000"})
    host.write({f"sys/fs/btrfs/\udce9/devinfo/{name}/missing": "1" for name in ("1", "\udce9")})
    (host.bin / "status").write_bytes(b"  pool: caf\xe9\n state: ONLINE\n")
    (host.bin / "sda.json").write_bytes(b'{"model_name": "caf\xe9", "smart_status": {"passed": true}}')
    found = read(host)
    assert len(found.devices) == 4 and msgspec.json.decode(msgspec.json.encode(found), type=Hardware) == found


@pytest.mark.parametrize(("serial_now", "state"), [("S1", "failing"), ("S2", "unknown")])
def test_failing_drive_in_sandbox_stays_failing_until_replaced(host: FakeHost, serial_now, state) -> None:
    host.drives(sda=ata(passed=False))
    as_root = read(host)
    host.drives()
    host.write({"run/udev/control": "", "sys/block/sda/device/serial": serial_now})
    (device,) = read(host, as_root).devices
    assert (device.state, device.is_denied) == (state, True)
