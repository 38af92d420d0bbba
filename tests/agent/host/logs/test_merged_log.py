import asyncio
import bz2
import contextlib
import gzip
import lzma
import os
import random
import subprocess
import time
from compression import zstd
from pathlib import Path

import pytest

from agent.host.log_query import LogQuery, next_position
from agent.host.logs import log_file, ownership
from agent.host.logs.file_search import search_files
from agent.host.logs.file_set import JOURNAL_RANK, Entry
from agent.host.logs.merged_log import MergedLog, read_file
from agent.text.masking import remember_secret
from discovery.errors import Refused
from tests.needs import needs

START_S = 1_700_000_000
COMPRESSORS = {".gz": gzip.compress, ".xz": lzma.compress, ".bz2": bz2.compress, ".zst": zstd.compress}


def stamped(second: int, text: str) -> str:
    return f"{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime(START_S + second))} {text}"


def ms(second: int) -> int:
    return (START_S + second) * 1000


def write(path: Path, lines: list[str], modified: int | None = None) -> Path:
    data = "".join(f"{line}\n" for line in lines).encode()
    path.write_bytes(COMPRESSORS.get(path.suffix, bytes)(data))
    if modified is not None:
        os.utime(path, (START_S + modified, START_S + modified))
    return path


def collect(lines):
    async def run():
        return [line async for line in lines]

    return asyncio.run(run())


def texts(path: Path, *args, **filters) -> list[str]:
    return [line["line"] for line in collect(read_file(str(path), LogQuery(*args, **filters)))]


def journal_of(lines: list[tuple[int, str]]):
    async def read(query: LogQuery):
        def index(position, default):
            return sum(map(int, position.split("#"))) if isinstance(position, str) else default

        entries = [
            Entry(at, JOURNAL_RANK, f"{number}#0", at, text) for number, (at, text) in enumerate(lines)
        ]
        entries = entries[index(query.from_line, 0) : index(query.to_line, None)]
        entries = [entry for entry in entries if query.matches(entry.at_ms, entry.text)]
        if query.limit is not None and not query.follow:
            entries = (
                entries[: query.limit] if query.oldest else entries[max(0, len(entries) - query.limit) :]
            )
        for entry in entries:
            yield entry
        if query.follow:
            await asyncio.Event().wait()

    return read


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(4))
def test_every_query_selects_from_one_order_of_all_sources(logs, monkeypatch, seed):
    for name, value in {"BLOCK_BYTES": 300, "LOOK_BACK_BYTES": 200, "DISORDER_MS": 0}.items():
        monkeypatch.setattr(log_file, name, value)
    rng = random.Random(seed)
    journal = [
        (ms(second) + 500 * (second % 2), f"journal {second}") for second in sorted(rng.sample(range(90), 20))
    ]
    written = [text for _, text in journal]
    for log in "ab":
        for part, suffix in enumerate((".2.gz", ".1", "")):
            lines = []
            for number, second in enumerate(sorted(rng.choices(range(part * 30, part * 30 + 31), k=30))):
                lines += [
                    stamped(second, f"{log} {part} {number}"),
                    *[f"  at {log} {part} {number}"] * (number % 7 == 0),
                ]
            write(logs / f"{log}.log{suffix}", lines, part * 30 + 30)
            written += lines

    def read(*args, **filters):
        log = MergedLog([logs / "a.log", logs / "b.log"], journal_of(journal))
        return collect(log.read(LogQuery(*args, **{"from_line": 0, **filters})))

    whole = read(None)
    assert sorted(line["line"] for line in whole) == sorted(written)
    assert [line["at_ms"] for line in whole] == sorted(line["at_ms"] for line in whole)
    for index in rng.sample(range(len(whole)), 5):
        count = rng.randrange(1, 80)
        position = whole[index]["number"]
        at_ms = whole[index]["at_ms"]
        assert read(count) == whole[-count:]
        assert read(count, to_line=position) == whole[:index][-count:]
        assert read(count, from_line=position, oldest=True) == whole[index:][:count]
        assert read(count, from_line=next_position(position), oldest=True) == whole[index + 1 :][:count]
        assert read(None, since_ms=at_ms) == [line for line in whole if line["at_ms"] >= at_ms]
        assert read(count, until_ms=at_ms) == [line for line in whole if line["at_ms"] <= at_ms][-count:]
        assert read(count, text="at b") == [line for line in whole if "at b" in line["line"]][-count:]


def test_lines_without_a_time_are_as_old_as_their_file(logs):
    path = write(logs / "plain.log", ["one", "", "two"], modified=100)
    assert texts(path) == texts(path, None, since_ms=ms(100)) == ["one", "", "two"]
    assert texts(path, None, since_ms=ms(101)) == []


def test_huge_sparse_file_is_read_only_where_it_has_data(logs):
    path = write(logs / "big.log", [stamped(0, "first")])
    with path.open("r+b") as file:
        file.seek(1 << 40)
        file.write(f"{stamped(9000, 'last')}\n".encode())
        file.truncate(1 << 41)
    assert texts(path) == texts(path, None, text="st") == [stamped(0, "first"), stamped(9000, "last")]
    assert texts(path, 1) == texts(path, None, since_ms=ms(5000)) == [stamped(9000, "last")]


def test_end_and_period_of_a_long_file_take_few_reads(logs, monkeypatch):
    monkeypatch.setattr(log_file, "BLOCK_BYTES", 1000)
    path = write(logs / "long.log", [stamped(second * 100, "x" * 500) for second in range(4000)])
    blocks = []
    monkeypatch.setattr(log_file, "announce_path", blocks.append)
    assert len(texts(path, 10)) == len(texts(path, None, since_ms=ms(200_000), until_ms=ms(200_900))) == 10
    assert len(blocks) < 100


def test_odd_bytes_are_escaped_and_long_lines_cut(logs):
    (logs / "odd.log").write_bytes(b"caf\xe9 \x1b[2J\0!\r\n" + b"x" * 500_000 + b"\nno line break")
    for limit in (10, None):
        odd, long, last = texts(logs / "odd.log", limit)
        assert (odd, last) == (r"caf\xe9 \x1b[2J\x00!", "no line break")
        assert long.endswith("x…") and len(long) <= 65_537


def test_secret_is_neither_shown_nor_found_nor_shown_in_part(logs, monkeypatch):
    remember_secret(b"hunter2-in-a-file")
    path = logs / "app.log"
    path.write_text("login with hunter2-in-a-file\nlogin again, this time with hunter2-in")
    monkeypatch.setattr(ownership, "_scan_processes", lambda: [(path, ownership.Writer("app.service"))])
    assert texts(path)[0] == "login with •••"
    assert texts(path, text="hunter") == []


def test_nothing_outside_the_log_folder_is_read(logs):
    secret = write(logs.parent / "shadow", ["root:hash"])
    (logs / "soft.log").symlink_to(secret)
    (logs / "up").symlink_to(logs.parent)
    (logs / "hard.log").hardlink_to(secret)
    os.mkfifo(logs / "pipe.log")
    for path in (
        secret,
        logs,
        *(logs / name for name in ("soft.log", "up/shadow", "up/none", "hard.log", "pipe.log", "../shadow")),
    ):
        with pytest.raises(Refused) as refused:
            texts(path)
        assert refused.value.code == "off_limits"

    (logs / "app.log.1").symlink_to(secret)
    (logs / "latest").symlink_to(write(logs / "app.log", ["hello"]))
    assert texts(logs / "latest") == ["hello"]
    assert "root:hash" not in texts(logs / "app.log")
    assert collect(search_files(LogQuery(text="hash"), 10, {}, [])) == []


@pytest.mark.parametrize("suffix", COMPRESSORS)
def test_compressed_file_is_read_and_searched(logs, suffix):
    write(logs / f"app.log.2{suffix}", [stamped(second, f"old {second}") for second in range(3000)], 3000)
    log = write(logs / "app.log", [stamped(3001, "new")], 3001)
    assert texts(log)[-2:] == [stamped(2999, "old 2999"), stamped(3001, "new")]
    [(subject, entry)] = collect(search_files(LogQuery(text="old 1000"), 10, {}, []))
    assert (subject, entry.at_ms) == (str(log), ms(1000))


@pytest.mark.parametrize("suffix", COMPRESSORS)
@pytest.mark.parametrize("end", [b"", b"\xff" * 40], ids=["truncated", "overwritten"])
def test_damaged_rotated_file_is_named_and_the_rest_is_shown(logs, suffix, end):
    (logs / f"app.log.2{suffix}").write_bytes(COMPRESSORS[suffix](b"old\n" * 100)[:-16] + end)
    lines = texts(write(logs / "app.log", ["new"]))
    assert lines == ["new", f"… {logs}/app.log.2{suffix}: the compressed file is damaged"]


@needs("zstd", "pzstd")
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("pzstd", "old"),
        ("zstd --long", "old"),
        ("zstd --long=28", "not read, because decompressing it takes more than 128 MiB of memory"),
    ],
)
def test_file_of_a_zstd_program_is_read_unless_its_window_is_too_large(logs, command, expected):
    compressed = subprocess.run(command.split(), input=b"old\n", capture_output=True, check=True).stdout
    (logs / "app.log.1.zst").write_bytes(compressed)
    lines = texts(write(logs / "app.log", ["new"]))
    assert {line.rpartition(".zst: ")[2] for line in lines} == {"new", expected}


def test_search_names_the_unit_or_else_the_file_and_skips_binary_files(logs):
    (logs / "redis").mkdir()
    write(logs / "redis/server.log.2.gz", ["Disk is full"], 1)
    write(logs / "other.log", ["fine", "disk quota"], 2)
    (logs / "wtmp").write_bytes(b"disk" + b"\0\0\1" * 100)
    write(logs / "wtmp.1.xz", ["disk"])
    write(logs / "eipp.log.xz", ["Package: fdisk"])
    found = collect(search_files(LogQuery(text="disk"), 10, {"redis-server.service": ["redis.service"]}, []))
    assert [(subject, entry.text) for subject, entry in found] == [
        (f"{logs}/other.log", "disk quota"),
        ("redis-server.service", "Disk is full"),
    ]


def test_following_continues_the_backlog_and_finds_new_files(logs):
    paths = [write(logs / "a.log", [stamped(0, "too old"), stamped(2, "old")])]

    async def find():
        return paths

    async def follow():
        log = MergedLog(paths.copy(), journal_of([(ms(1), "started")]), find)
        async with contextlib.aclosing(log.read(LogQuery(2, follow=True))) as lines:
            seen = [await anext(lines), await anext(lines)]
            with paths[0].open("a") as file:
                file.write("new\nhalf a li")
            seen.append(await anext(lines))
            paths.append(write(logs / "b.log", ["from a new file"], int(time.time()) + 60 - START_S))
            seen.append(await anext(lines))
        return [line["line"] for line in seen]

    assert asyncio.run(follow()) == ["started", stamped(2, "old"), "new", "from a new file"]
