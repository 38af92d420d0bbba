"""Which pushed records are on disk before they are confirmed."""

from agent.chain.journal.postmortem import COMMAND_KIND, VITALS_KIND
from agent.chain.record import Dispatched, Record, encode
from agent.chain.replication.feed_server import is_only_load
from agent.chain.verify import RecordRef, RecordRun


def run_of(*blobs: bytes) -> RecordRun:
    return RecordRun(bytes(32), RecordRef(0, bytes(32)), [(blob, bytes(64)) for blob in blobs])


def test_only_records_of_the_load_go_without_an_fsync() -> None:
    load, command = (
        encode(Record(id=1, kind=kind, emitted_at_ms=1, disposition=Dispatched(), prev=bytes(32)))
        for kind in (VITALS_KIND, COMMAND_KIND)
    )
    assert is_only_load([run_of(load, load)])
    assert not is_only_load([run_of(load), run_of(load, command)])
    assert not is_only_load([run_of(load, b"\xff")])
    assert not is_only_load([run_of()])
