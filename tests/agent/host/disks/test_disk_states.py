"""States of file systems, and their forecasts."""

from collections.abc import Callable

import msgspec
import pytest

from agent.host.disks.block_devices import BlockState
from agent.host.disks.datasets import parse_limits, split_pool
from agent.host.disks.disk_states import DiskHistory, DiskSample, evaluate_disk, problem_text, shorten_path
from agent.host.disks.file_systems import FileSystem
from agent.host.disks.forecast import Trend
from agent.host.disks.space import GIB, Space
from agent.protocol.lists.disks import ListedDisk, disk_problems
from agent.protocol.lists.problem import Rank
from agent.system.files.mounts import Mount
from agent.text.formatting import fill, load_share
from discovery.time_units import DAY_S, HOUR_S

BEGIN_S = 20_000 * DAY_S
DATA = FileSystem((Mount("/data", "ext4", "/dev/sdb1"),), may_hang=False)


def space(used: float, gib: int = 100, inodes: float = 0.0) -> Space:
    taken = round(used * gib * GIB)
    return Space(gib * GIB, taken, gib * GIB - taken, 1000, round(1000 * (1 - inodes)))


def rows(
    *readings: DiskSample, boot: str = "a", memory: DiskHistory | None = None
) -> list[ListedDisk | None]:
    memory = memory or DiskHistory()
    found = (
        evaluate_disk(each, memory, boot, 1000 * (BEGIN_S + 30 * at)) for at, each in enumerate(readings)
    )
    return [each.row if each else None for each in found]


def states(*spaces: Space) -> str:
    return " ".join(row.state for row in rows(*(DiskSample(DATA, each) for each in spaces)) if row)


def test_disk_is_full_from_90_percent_until_below_85() -> None:
    assert states(*map(space, (0.899, 0.9, 0.85, 0.849, 0.89))) == "ok full full ok ok"
    assert states(*(space(0.1, inodes=each) for each in (0.899, 0.9, 0.85, 0.849))) == "ok full full ok"


def test_disk_full_replaces_the_space_rule_and_raising_it_resolves_at_once() -> None:
    memory = DiskHistory()
    for reading, percent, state in (
        (space(0.96), None, "full"),
        (space(0.96), 97, "ok"),
        (space(0.97, 10_000), 97, "full"),
        (space(0.95), 97, "full"),
        (space(0.949), 97, "ok"),
        (space(0.1, inodes=0.9), 97, "full"),
        (space(0.01), 1, "full"),
        (space(0.0), 1, "ok"),
    ):
        assert (
            evaluate_disk(DiskSample(DATA, reading), memory, "a", 1000 * BEGIN_S, percent).row.state == state
        )


def test_large_disk_is_full_only_with_little_room() -> None:
    assert (
        states(*(space(1 - free / 10_000, 10_000) for free in (500, 100, 99, 150, 151)))
        == "ok ok full full ok"
    )


def test_blocks_kept_for_root_count_as_df_counts_them() -> None:
    ext4 = Space.of(4096, 1000, 100, 50, 0, 0)
    assert (ext4.size_bytes, ext4.free_bytes, ext4.used, ext4.inodes_used) == (
        4096_000,
        204_800,
        900 / 950,
        None,
    )


@pytest.mark.parametrize(("used", "text"), [(0.90002, "91%"), (0.93, "93%"), (0.999, "100%")])
def test_percent_is_rounded_up_as_by_df(used: float, text: str) -> None:
    (row,) = rows(DiskSample(DATA, Space(100_000, round(used * 100_000), round((1 - used) * 100_000))))
    assert row and str(row.reason).startswith(text) and fill(row.used) == load_share("disk", row.used) == text


def test_reason_says_what_is_short() -> None:
    (no_space,), (no_inodes,) = (
        rows(DiskSample(DATA, space(0.95))),
        rows(DiskSample(DATA, space(0.5, inodes=1.0))),
    )
    assert no_space and no_space.reason == "95% used, 5.0G of 100.0G free"
    assert no_inodes and no_inodes.reason == "100% of its inodes used, 50.0G of 100.0G free"


def test_disk_that_was_writable_in_this_boot_is_read_only_also_for_the_next_agent() -> None:
    memory, stopped = DiskHistory(), DiskSample(DATA, space(0.5), is_read_only=True)
    rows(DiskSample(DATA, space(0.5)), memory=memory)
    memory = msgspec.json.decode(msgspec.json.encode(memory), type=DiskHistory)
    (same_boot,), (next_boot,) = rows(stopped, memory=memory), rows(stopped, boot="b", memory=memory)
    (by_fstab,) = rows(stopped._replace(is_wanted_writable=True))
    assert [row and row.state for row in (same_boot, next_boot, by_fstab)] == ["read_only", "ok", "read_only"]


@pytest.mark.parametrize("mount", [Mount("/", "overlay", "composefs"), Mount("/mnt", "ext4", "/dev/loop3")])
def test_read_only_image_is_left_out(mount: Mount) -> None:
    assert rows(DiskSample(FileSystem((mount,), may_hang=False), space(1.0), is_read_only=True)) == [None]


def test_only_local_disks_that_can_fill_up_count_for_the_host() -> None:
    share = FileSystem((Mount("/nas", "nfs4", "nas:/all"),), may_hang=True)
    readings = (
        DiskSample(share, space(1.0), is_read_only=True),
        DiskSample(DATA, space(1.0), is_read_only=True),
    )
    found = [
        evaluate_disk(each, DiskHistory(), "a", 1)
        for each in (*readings, DiskSample(DATA, space(0.2, inodes=0.5)))
    ]
    assert [each and (each.row.state, each.level) for each in found] == [
        ("full", None),
        ("ok", None),
        ("ok", 0.5),
    ]


def test_dataset_with_a_limit_has_a_row_beside_its_pool_and_in_a_guest_each_has_one() -> None:
    names = "tank", "tank/a", "tank/a/below", "tank/b", "tank/c"
    pool = FileSystem(tuple(Mount(f"/{name}", "zfs", name) for name in names[1:]), may_hang=False)
    figures = "950 50 1 0 0", "95 5 1 100 0", "94 5 94 0 0", "30 2 8 500 10", "9 50 9 0 0"
    listed = "".join(f"{name} {each}\n" for name, each in zip(names, figures, strict=True))
    limits = parse_limits(f"{listed}odd - 5 1 0 0\n".replace(" ", "\t"))
    assert limits == {"tank": Space(1000, 950, 50), "tank/a": Space(100, 95, 5), "tank/b": Space(10, 8, 2)}
    parts = [(each.path, each.device) for each in split_pool(pool, limits)]
    assert parts == [("/tank/c", "tank"), ("/tank/a", "tank/a"), ("/tank/b", "tank/b")]
    assert [each.device for each in split_pool(pool, {})] == [*names[1:]]


def test_dataset_has_one_cause_on_its_host_and_in_its_guest() -> None:
    causes = []
    for node, folder in (("host", "/rpool/subvol-7"), ("guest", "/")):
        dataset = FileSystem((Mount(folder, "zfs", "rpool/subvol-7"),), may_hang=False, is_dataset=True)
        (row,) = rows(DiskSample(dataset, space(0.99)._replace(id=77)))
        causes.append({*next(disk_problems(msgspec.structs.replace(row, node_id=node))).causes})
    assert len(causes[0] & causes[1]) == 1


def test_errors_of_ext4_stop_it_only_if_they_grew_in_this_mounting_and_its_options_say_so() -> None:
    def after(*blocks: BlockState) -> list[str]:
        return [row.state for row in rows(*(DiskSample(DATA, space(0.1), block=each) for each in blocks))]

    old = BlockState(errors=3, mounting="a", stops_at_errors=True)
    more = old._replace(errors=4)
    assert after(old, more, more._replace(mounting="b")) == ["damaged", "read_only", "damaged"]
    assert after(old, more._replace(stops_at_errors=False)) == ["damaged", "damaged"]
    assert after(old._replace(is_stopped=True), old) == ["read_only"] * 2, "the log may forget it"
    (row,) = rows(DiskSample(DATA, space(0.1), block=old))
    assert next(disk_problems(row)).rank == Rank.FAILING and "3 errors" in row.reason


def test_trouble_names_the_worst() -> None:
    found = [
        ListedDisk(mount=mount, state=state)
        for mount, state in (("/", "ok"), ("/a", "full"), ("/b", "hanging"))
    ]
    assert (problem_text(found), problem_text(found[:1])) == ("/b hangs, and 1 more", "")
    assert shorten_path("/mnt/" + "é" * 20, 10) == "…ééé"


def forecasts(level: Callable[[int], float], for_s: int, every_s: int = 60) -> dict[int, float]:
    """Returns each forecast by the time at which it was made."""
    trend, found = Trend(), {}
    for at_s in range(0, for_s, every_s):
        trend.add(BEGIN_S + at_s, level(at_s))
        if (full_in_s := trend.full_in_s(BEGIN_S + at_s, level(at_s))) is not None:
            found[at_s] = full_in_s
    return found


@pytest.mark.parametrize(("start", "full_at_s", "known_after_s"), [
    (0.8, 500, 120), (0.8, 1200, 120), (0.8, 3 * HOUR_S, HOUR_S),
    (0.2, 20 * HOUR_S, 6 * HOUR_S), (0.2, 30 * DAY_S, 3 * DAY_S),
])  # fmt: skip
def test_steady_growth_gives_the_time_at_which_it_is_full(
    start: float, full_at_s: int, known_after_s: int
) -> None:
    found = forecasts(
        lambda at_s: start + (1 - start) * at_s / full_at_s, known_after_s + 1, known_after_s // 360 or 20
    )
    assert found[known_after_s] == pytest.approx(full_at_s - known_after_s, rel=0.01)


@pytest.mark.parametrize(("base", "size", "hours"), [(0.4, 0.35, 1), (0.3, 0.4, 4), (0.6, 0.19, 0.2)])
def test_nightly_job_that_writes_and_deletes_raises_no_forecast(
    base: float, size: float, hours: float
) -> None:
    def level(at_s: int) -> float:
        into_job = (at_s - 5 * HOUR_S) % DAY_S / (hours * HOUR_S)
        return base + 0.001 * at_s / DAY_S + (size * into_job if into_job < 1 else 0)

    assert forecasts(level, 4 * DAY_S, 120) == {}


def test_nightly_job_that_runs_away_raises_a_forecast() -> None:
    def level(at_s: int) -> float:
        return 0.4 + 0.1 * (at_s % DAY_S) / HOUR_S if at_s % DAY_S < 2 * HOUR_S or at_s > DAY_S else 0.4

    assert DAY_S + 2 * HOUR_S < min(forecasts(level, DAY_S + 4 * HOUR_S)) < DAY_S + 3 * HOUR_S


def test_one_large_file_and_growth_that_has_ended_raise_no_forecast() -> None:
    assert forecasts(lambda at_s: 0.5 if at_s < 7 * HOUR_S else 0.88, 14 * HOUR_S) == {}
    assert max(forecasts(lambda at_s: 0.8 + min(at_s, 200) / 2500, HOUR_S, 20)) < 300


def test_clock_that_is_set_back_begins_the_trend_again() -> None:
    trend = Trend()
    for at_s in range(0, 200, 20):
        trend.add(BEGIN_S + at_s, 0.8 + at_s / 4000)
    trend.add(BEGIN_S - DAY_S, 0.86)
    assert trend.full_in_s(BEGIN_S - DAY_S, 0.86) is None
