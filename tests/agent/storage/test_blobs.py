"""Blob store on one disk: complete files only, resuming, verification, repair, and refusals without free space."""

import errno
import os
import resource
import signal
import subprocess
import sys
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from agent.storage import blobs
from agent.storage.blobs import ArtifactEntry, BlobStore
from agent.storage.chunks import CHUNK_BYTES, hash_chunks
from agent.storage.partial_file import BadChunk, PartialFile
from discovery.errors import LocalError, Refused, RemoteError
from tests.agent.storage.data_nodes import entry_for, random_bytes, split_chunks
from tests.needs import small_disk

DATA = random_bytes(2 * CHUNK_BYTES + 5)
LIST = hash_chunks(split_chunks(DATA)).list


def opened(place: Path, **more: Any) -> BlobStore:
    return BlobStore(place, reserve_bytes=0, **more).load()


def part_of(store: BlobStore, data: bytes = DATA) -> PartialFile:
    sums = hash_chunks(split_chunks(data))
    part = store.partial_file(sums.hash, len(data), sums.list)
    part.open()
    return part


def filled(store: BlobStore, name: str = "model", data: bytes = DATA, **more: Any) -> ArtifactEntry:
    entry = entry_for(name, data, **more)
    part = part_of(store, data)
    for chunk in split_chunks(data)[part.next_chunk :]:
        part.add_chunk(chunk)
    store.add_blob(part)
    store.save_entry(entry)
    return entry


def test_stored_artifact_survives_restart(tmp_path: Path) -> None:
    entry = filled(opened(tmp_path))
    again = opened(tmp_path)
    assert again.complete_entries() == [entry]
    assert again.read(entry.hash, CHUNK_BYTES - 3, 6) == DATA[CHUNK_BYTES - 3 : CHUNK_BYTES + 3]
    assert again.chunk_list(entry.hash) == LIST
    assert again.is_published(entry.hash)


@pytest.mark.slow
def test_entry_saved_by_two_threads_at_once_is_kept(tmp_path: Path) -> None:
    store = opened(tmp_path)
    filled(store, at_ms=0)
    with ThreadPoolExecutor(8) as sides:
        for at_ms in range(1, 50):
            entry = entry_for("model", DATA, at_ms=at_ms)
            for done in [sides.submit(store.save_entry, entry) for _ in range(8)]:
                done.result()
            assert store.entry("model") == entry


def test_empty_artifact_is_stored_and_read(tmp_path: Path) -> None:
    store = opened(tmp_path)
    entry = filled(store, "empty", b"")
    assert store.read(entry.hash, 0, 10) == b"" and opened(tmp_path).complete_entries() == [entry]


def test_latest_put_replaces_earlier_one_and_deletes_its_bytes(tmp_path: Path) -> None:
    store = opened(tmp_path)
    old = filled(store, at_ms=1_000)
    new = filled(store, data=b"new", at_ms=2_000)
    store.save_entry(old)
    assert store.entry("model") == new
    assert not store.has(old.hash) and not store.blob_file(old.hash).exists()


def test_blob_with_two_names_stays_until_both_are_deleted(tmp_path: Path) -> None:
    store = opened(tmp_path)
    one, two = filled(store, "one"), filled(store, "two")
    store.delete_entry("one")
    assert store.is_published(two.hash)
    store.delete_entry("two")
    assert not store.has(one.hash) and opened(tmp_path).entries() == []


def test_unnamed_blob_is_not_published_and_deleted_at_restart(tmp_path: Path) -> None:
    store = opened(tmp_path)
    part = part_of(store)
    for chunk in split_chunks(DATA):
        part.add_chunk(chunk)
    store.add_blob(part)
    assert store.has(part.hash) and not store.is_published(part.hash)
    again = opened(tmp_path)
    assert not again.has(part.hash) and again.counters["stray"] == 2


def test_entry_that_contradicts_its_signed_put_is_quarantined(tmp_path: Path) -> None:
    entry = filled(opened(tmp_path))
    path = tmp_path / "names" / "model.json"
    path.write_text(path.read_text().replace(entry.hash, "0" * 64))
    again = opened(tmp_path)
    assert again.entries() == [] and again.counters["bad_entry"] == 1
    assert (tmp_path / "quarantine" / "model.json").exists()


def test_store_folder_that_is_a_file_fails_with_one_line(tmp_path: Path) -> None:
    (tmp_path / "f").write_text("")
    with pytest.raises(LocalError, match="use a writable disk"):
        BlobStore(tmp_path / "f").load()


# --- parts


def test_partial_file_keeps_matching_chunks_and_truncates_the_rest(tmp_path: Path) -> None:
    store = opened(tmp_path)
    part = part_of(store)
    part.add_chunk(DATA[:CHUNK_BYTES])
    part.close()
    with part.path.open("ab") as file:
        file.write(b"torn")
    again = part_of(store)
    assert again.verified == CHUNK_BYTES == again.path.stat().st_size
    again.close()
    raw = bytearray(part.path.read_bytes())
    raw[7] ^= 1
    part.path.write_bytes(raw)
    assert part_of(store).verified == 0


def test_chunk_with_wrong_hash_is_reported_and_not_written(tmp_path: Path) -> None:
    part = part_of(opened(tmp_path))
    part.add_chunk(DATA[:CHUNK_BYTES])
    bad = bytearray(DATA[CHUNK_BYTES : 2 * CHUNK_BYTES])
    bad[-1] ^= 1
    with pytest.raises(BadChunk) as reported:
        part.add_chunk(bad)
    assert reported.value.index == 1 and part.verified == CHUNK_BYTES
    with pytest.raises(BadChunk):
        part.add_chunk(DATA[CHUNK_BYTES:])
    part.add_chunk(DATA[CHUNK_BYTES : 2 * CHUNK_BYTES])
    part.add_chunk(DATA[2 * CHUNK_BYTES :])
    assert part.complete


def test_blob_with_wrong_hash_is_not_added(tmp_path: Path) -> None:
    store = opened(tmp_path)
    part = store.partial_file("0" * 64, len(DATA), LIST)
    part.open()
    for chunk in split_chunks(DATA):
        part.add_chunk(chunk)
    with pytest.raises(RemoteError, match="the complete file differs from the signed one"):
        store.add_blob(part)
    assert not store.has("0" * 64)


def test_damaged_blob_is_repaired_from_its_good_chunks(tmp_path: Path) -> None:
    store = opened(tmp_path)
    entry = filled(store)
    with store.blob_file(entry.hash).open("r+b") as file:
        file.seek(CHUNK_BYTES + 1)
        file.write(b"\xff\x00\xff")
    assert [store.check_chunk(entry.hash, index, LIST) for index in range(3)] == [True, False, True]
    store.quarantine(entry.hash)
    assert store.complete_entries() == [] and store.entries() == [entry]
    part = part_of(store)
    part.add_seed_chunks()
    assert part.next_chunk == 1
    part.add_chunk(DATA[CHUNK_BYTES : 2 * CHUNK_BYTES])
    part.add_seed_chunks()
    assert part.complete, "the chunk behind the damage came from the damaged copy"
    store.add_blob(part)
    assert store.complete_entries() == [entry] and store.counters["mended"] == 1
    assert not list((tmp_path / "quarantine").iterdir())


def test_damaged_list_is_rebuilt_from_intact_blob_and_damaged_blob_is_refused(tmp_path: Path) -> None:
    store = opened(tmp_path)
    entry = filled(store)
    (tmp_path / "lists" / entry.hash).write_bytes(b"x" * len(LIST))
    assert store.verified_list(entry) == LIST
    assert store.chunk_list(entry.hash) == LIST
    (tmp_path / "lists" / entry.hash).unlink()
    store.blob_file(entry.hash).write_bytes(b"y" * len(DATA))
    with pytest.raises(Refused) as reported:
        store.verified_list(entry)
    assert reported.value.code == "corrupt"


def test_truncated_blob_is_quarantined_at_start(tmp_path: Path) -> None:
    store = opened(tmp_path)
    entry = filled(store)
    os.truncate(store.blob_file(entry.hash), CHUNK_BYTES)
    again = opened(tmp_path)
    assert again.complete_entries() == [] and again.entries() == [entry]
    part = part_of(again)
    part.add_seed_chunks()
    assert part.verified == CHUNK_BYTES


# --- no room


def test_reserve_stays_free_and_received_chunks_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = {"bytes": 10 * CHUNK_BYTES}
    monkeypatch.setattr(blobs.disk_errors, "free_bytes", lambda place: free["bytes"])
    store = BlobStore(tmp_path, reserve_bytes=8 * CHUNK_BYTES).load()
    with pytest.raises(Refused) as reported:
        part_of(store)
    assert (
        reported.value.code == "disk_full"
        and "2 MiB more are needed and 8 MiB stay in reserve" in reported.value.sentence
    )
    free["bytes"] = 11 * CHUNK_BYTES
    part = part_of(store)
    part.add_chunk(DATA[:CHUNK_BYTES])
    free["bytes"] = 8 * CHUNK_BYTES
    with pytest.raises(Refused):
        part.add_chunk(DATA[CHUNK_BYTES : 2 * CHUNK_BYTES])
    part.close()
    free["bytes"] = 20 * CHUNK_BYTES
    assert part_of(store).verified == CHUNK_BYTES


def test_full_disk_refuses_chunk_and_download_resumes_with_free_space(tmp_path: Path) -> None:
    """The limit on file sizes makes the kernel refuse the write, which takes the same path as a full disk."""
    store = opened(tmp_path)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    before = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    part = part_of(store)
    try:
        resource.setrlimit(resource.RLIMIT_FSIZE, (CHUNK_BYTES + 100, hard))
        part.add_chunk(DATA[:CHUNK_BYTES])
        with pytest.raises(Refused) as reported:
            part.add_chunk(DATA[CHUNK_BYTES : 2 * CHUNK_BYTES])
        assert reported.value.code == "disk_full" and part.verified == CHUNK_BYTES
        assert part.path.stat().st_size == CHUNK_BYTES
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        signal.signal(signal.SIGXFSZ, before)
    part.add_chunk(DATA[CHUNK_BYTES : 2 * CHUNK_BYTES])
    part.add_chunk(DATA[2 * CHUNK_BYTES :])
    store.add_blob(part)
    assert store.read(part.hash, 0, len(DATA)) == DATA


def test_full_file_system_refuses_chunk_and_download_resumes_with_free_space(tmp_path: Path) -> None:
    place = tmp_path / "small"
    with small_disk(place, "4m"):
        (place / "hog").write_bytes(bytes(5 * 2**19))
        store = opened(place)
        store.check_space = lambda more: None  # type: ignore[method-assign]
        part = part_of(store)
        part.add_chunk(DATA[:CHUNK_BYTES])
        with pytest.raises(Refused) as reported:
            part.add_chunk(DATA[CHUNK_BYTES : 2 * CHUNK_BYTES])
        assert reported.value.code == "disk_full"
        part.close()
        (place / "hog").unlink()
        filled(store)
        assert opened(place).complete_entries()


def test_disk_error_is_refused_as_disk() -> None:
    why = blobs.disk_errors.disk_refusal(OSError(errno.EIO, "Input/output error"), "blob")
    assert why.code == "disk" and "Input/output error" in why.sentence


# --- kill -9


WRITER = """
    import sys
    from pathlib import Path
    from agent.storage.blobs import BlobStore
    from tests.agent.storage.test_blobs import split_chunks, random_bytes
    from agent.storage.chunks import CHUNK_BYTES, hash_chunks
    place = Path(sys.argv[1])
    data = random_bytes(8 * CHUNK_BYTES, 3)
    sums = hash_chunks(split_chunks(data))
    part = BlobStore(place, 0).load().partial_file(sums.hash, len(data), sums.list)
    part.open()
    print(part.verified, flush=True)
    for chunk in split_chunks(data)[part.next_chunk:]:
        part.add_chunk(chunk)
        print(part.verified, flush=True)
        if part.next_chunk == int(sys.argv[2]):
            sys.stdin.read()
"""


@pytest.mark.real_time
def test_killed_writer_leaves_partial_file_that_resumes(tmp_path: Path) -> None:
    data = random_bytes(8 * CHUNK_BYTES, 3)
    argv = [sys.executable, "-c", textwrap.dedent(WRITER), str(tmp_path), "5"]
    writer = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert writer.stdout is not None and writer.stdin is not None
    try:
        deadline = time.monotonic() + 20
        printed = ""
        while printed != str(5 * CHUNK_BYTES):
            printed = writer.stdout.readline().strip()
            assert printed and time.monotonic() < deadline
    finally:
        writer.kill()
        writer.wait()
        writer.stdin.close()
        writer.stdout.close()
    store = opened(tmp_path)
    part = part_of(store, data)
    assert part.verified == 5 * CHUNK_BYTES
    for chunk in split_chunks(data)[5:]:
        part.add_chunk(chunk)
    store.add_blob(part)
    assert store.has(part.hash)


def test_abandoned_download_is_deleted_after_a_week(tmp_path: Path) -> None:
    store = BlobStore(tmp_path, reserve_bytes=0).load()
    files = [tmp_path / "parts" / "a.part", tmp_path / "quarantine" / "b"]
    for path in files:
        path.write_bytes(b"half")
    store.delete_abandoned(files[0].stat().st_ctime + 6 * 86_400)
    assert all(path.exists() for path in files)
    store.delete_abandoned(files[0].stat().st_ctime + 8 * 86_400)
    assert not any(path.exists() for path in files)
