"""Load of the host from files as the kernel writes them."""

import os
from pathlib import Path

import pytest

from agent.host import host_load
from agent.host.vitals import ProcessorLoad


def test_processor_is_busy_except_when_idle_or_waiting_for_a_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stat = tmp_path / "stat"
    monkeypatch.setattr(host_load, "PROCESSORS", str(stat))
    stat.write_text(
        "cpu  9 9 9 9 9 9 9 9 9 9\ncpu0 100 0 50 800 50 0 0 0 10 0\ncpu1 0 0 0 0 0 0 0 0 0 0\nintr 7\n"
    )
    times = host_load.ProcessorTimes()
    assert times.loads() == [], "the first reading has nothing to compare with"
    stat.write_text(
        "cpu  9 9 9 9 9 9 9 9 9 9\ncpu0 130 0 60 850 60 0 0 0 40 0\ncpu1 0 0 0 0 0 0 0 0 0 0\nintr 7\n"
    )
    busy, still = times.loads()
    assert busy == pytest.approx(40) and still == 0, (
        "30 of user time, which has the guest's, and 10 of the system"
    )


def test_memory_that_can_be_freed_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    meminfo = tmp_path / "meminfo"
    meminfo.write_text("MemTotal:       1000 kB\nMemFree:          10 kB\nMemAvailable:    750 kB\n")
    monkeypatch.setattr(host_load, "MEMORY", str(meminfo))
    assert host_load.memory_use().memory == 25


@pytest.mark.parametrize(("all_gib", "used"), [(64, 100 * 8 / 64), (256, 100 * 62 / 64)])
def test_cache_of_zfs_is_not_used_memory_except_in_a_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, all_gib: int, used: float
) -> None:
    (meminfo := tmp_path / "meminfo").write_text(
        f"MemTotal: {64 << 20} kB\nMemAvailable: {2 << 20} kB\nSwapTotal: 1000 kB\nSwapFree: 750 kB\n"
    )
    (cache := tmp_path / "arcstats").write_text(
        f"name type data\nc_min    4  {2 << 30}\nl2_size 4 7\nsize   4  {56 << 30}\nmemory_all_bytes  4  {all_gib << 30}\n"
    )
    monkeypatch.setattr(host_load, "MEMORY", str(meminfo))
    monkeypatch.setattr(host_load, "ZFS_CACHE", str(cache))
    assert host_load.memory_use() == (used, 25)


@pytest.mark.parametrize(("allowed", "permille"), [({1, 9, 12, 14}, 250), ({0, 1, 2, 3}, 250), ({1}, 1000)])
def test_one_busy_processor_of_four_is_a_quarter_also_in_a_guest_of_lxc(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, allowed: set[int], permille: int
) -> None:
    monkeypatch.setattr(host_load, "PROCESSORS", str(stat := tmp_path / "stat"))
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: allowed)
    load = ProcessorLoad(tmp_path, tmp_path / "none")
    for t in (0, 500):
        stat.write_text(
            "cpu 0\n" + "".join(f"cpu{n} {t * (n == 1)} 0 0 {t * (n != 1)} 0 0 0 0 0 0\n" for n in range(4))
        )
        found = load.permille()
    assert found == permille


def test_pressure_is_that_of_some_programs_in_ten_seconds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_load, "PRESSURE", str(tmp_path))
    (tmp_path / "io").write_text(
        "some avg10=12.50 avg60=1.00 avg300=0.10 total=5\nfull avg10=3.00 avg60=0 total=1\n"
    )
    assert (host_load.pressure("io"), host_load.pressure("cpu")) == (12.5, None)
