"""Lines of other kernels and disks than the test machine has. test_recorded_storage.py has those of that."""

import pytest

from agent.host.disk_lines import DiskLines


@pytest.mark.parametrize(
    ("line", "disks"),
    [
        (
            "critical medium error, dev sdb, sector 8 op 0x0:(READ) flags 0x80700 phys_seg 1 prio class 2",
            ["sdb"],
        ),
        ("blk_update_request: I/O error, dev mmcblk0, sector 8 op 0x1:(WRITE) flags 0x0", ["mmcblk0"]),
        ("print_req_error: I/O error, dev vda, sector 8", ["vda"]),
        ("I/O error, dev nvme0c0n1, sector 8 op 0x1:(WRITE) flags 0x0", ["nvme0n1"]),
        ("critical target error, dev sda, sector 8 op 0x3:(DISCARD) flags 0x0", []),
        ("operation not supported error, dev vda, sector 8 op 0x1:(WRITE) flags 0x0", []),
        ("usb 1-1: Product: I/O error, dev sda, sector 8", []),
    ],
)
def test_only_errors_of_reading_and_writing_count(line: str, disks: list[str]) -> None:
    lines = DiskLines()
    lines.add_line(7, 0, line)
    assert [each.disk for each in lines.errors_after(6)] == disks and not lines.errors_after(7)


def test_flood_keeps_the_last_error_of_two_minutes() -> None:
    lines = DiskLines()
    for second in range(150):
        lines.add_line(second, second * 1000, "I/O error, dev sda, sector 8")
    assert [each.number for each in lines.errors_after(-1)] == [119, 149]


def test_errors_of_xfs_count_until_it_is_mounted_anew() -> None:
    lines = DiskLines()
    lines.add_line(
        1, 0, 'XFS (dm-0): metadata I/O error in "xfs_btree_read_buf_block" at daddr 0x20 len 8 error 5'
    )
    assert lines.failed_reads == {"dm-0": 1} and not lines.stopped
    lines.add_line(2, 0, "XFS (dm-0): Mounting V5 Filesystem")
    assert not lines.failed_reads
