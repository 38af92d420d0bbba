"""The verdicts on what Debian's kernels and programs showed while disks failed for real."""

import asyncio
from pathlib import Path

import pytest

from agent.host.disks.absences import cached_pools
from tests.agent.host.recorded_host import RECORDS, RecordedHost, in_sandbox, load_records

AFTER_EACH_STEP = {
    "mount-gone-after-reboot": ["", "/mnt missing", ""],
    "disk-pulled": ["", "/mnt missing", ""],
    "ext4-stopped": ["", "/mnt read_only", ""],
    "xfs-stopped": ["", "/mnt read_only", ""],
    "md-loses-members": ["", "md0 failing 1", "md127 failing 2", ""],
    "btrfs-loses-disk": ["", "data failing 1", ""],
    "drive-gives-errors": ["", "DRILL-A failing"],
    "thin-pool-full": ["", "my-vg/pool full", "my-vg/pool full", ""],
    "group-loses-disk": ["", "my-vg failing 1", ""],
    "zfs-loses-members": ["", "tank failing 1", "tank failing 2", ""],
    "zfs-loses-data": ["", "tank failing 2"],
    "zfs-dataset-full": ["", "/tank/backup full", ""],
    "zfs-gone-after-reboot": ["", "/tank missing", ""],
    "scrub": ["", ""],
    "zfs-scrub-and-export": ["", ""],
    "backup-unplugged": ["", ""],
}
"""Each row that has trouble, with its state and the number of its `faults`."""


@pytest.mark.real_time
@pytest.mark.parametrize(
    "file", sorted(RECORDS.glob("*/*.json")), ids=lambda file: f"{file.parent.name} {file.stem}"
)
def test_verdicts(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def play() -> list[str]:
        host, found = RecordedHost(tmp_path, monkeypatch), []
        for record in load_records(file):
            rows = await host.rows(record)
            assert rows["/"].state == "ok"
            ailing = ((name, row) for name, row in rows.items() if row.state not in ("ok", "unknown"))
            words = (f"{name} {row.state} {len(getattr(row, 'faults', ())) or ''}" for name, row in ailing)
            found.append(", ".join(map(str.strip, words)))
        return found

    assert asyncio.run(play()) == AFTER_EACH_STEP[file.stem]


IN_SANDBOX = {
    "thin-pool-full": (["", "", "", ""], "my-vg/pool"),
    "zfs-loses-data": (["", ""], "tank"),
}
"""The drills whose states differ for a read-only agent, with the monitoring gap that covers the difference."""


@pytest.mark.real_time
@pytest.mark.parametrize("drill", AFTER_EACH_STEP)
def test_host_converted_to_read_only_shows_each_fault_or_a_gap_that_is_not_lost(drill, tmp_path, monkeypatch):
    records = list(load_records(RECORDS / f"debian-13/{drill}.json"))
    as_root = [step.rstrip(" 12") for step in AFTER_EACH_STEP[drill]]
    expected, gap = IN_SANDBOX.get(drill, (as_root, None))
    host = RecordedHost(tmp_path, monkeypatch)

    async def play() -> list[str]:
        await host.rows(records[0])
        monkeypatch.setattr("os.geteuid", lambda: 998)
        steps = []
        failing = set()
        for record in records:
            states = {name: row.state for name, row in (await host.rows(in_sandbox(record))).items()}
            assert all(each.is_absent for each in host.gaps), host.gaps
            assert gap is None or gap in {each.source for each in host.gaps}
            assert all(states.get(name) != "unknown" for name in failing), "its alert would never resolve"
            failing = {name for name, state in states.items() if state not in ("ok", "unknown")}
            steps.append(", ".join(f"{name} {states[name]}" for name in sorted(failing)))
        return steps

    assert asyncio.run(play()) == expected


@pytest.mark.real_time
def test_container_ignores_the_zfs_pools_of_its_host(tmp_path, monkeypatch):
    record = next(load_records(RECORDS / "debian-13/zfs-dataset-full.json"))
    del record["files"]["dev/zfs"]
    record["programs"] = {}
    record["files"]["run/systemd/container"] = "lxc"
    record["files"]["proc/self/mountinfo"] = record["files"]["proc/1/mountinfo"] = "".join(
        line for line in record["files"]["proc/self/mountinfo"].splitlines(True) if " zfs " not in line
    )
    host = RecordedHost(tmp_path, monkeypatch)
    assert "tank" not in f"{list(asyncio.run(host.rows(record)))} {host.gaps}"


def test_cache_of_zfs_names_the_pools_that_are_imported() -> None:
    records = load_records(RECORDS / "debian-13/zfs-scrub-and-export.json")
    caches = (each["files"]["etc/zfs/zpool.cache"].encode("latin-1") for each in records)
    assert list(map(cached_pools, caches)) == [{"tank", "backup"}, {"tank"}]


def test_each_drill_has_its_records() -> None:
    assert {file.stem for file in RECORDS.glob("debian-13/*.json")} == {*AFTER_EACH_STEP}
    without_zfs = {name for name in AFTER_EACH_STEP if not name.startswith("zfs")}
    assert {file.stem for file in RECORDS.glob("debian-12/*.json")} == without_zfs
