"""Tests which values a node keeps on its disk, and for how long."""

import asyncio
from pathlib import Path

import pytest

from agent.chain.admin.secrets import Secret
from agent.secrets.envelope import digest_of, seal, unseal
from agent.secrets.secret_store import PENDING_RETENTION_S, SecretStore
from agent.text.masking import mask_message
from discovery.errors import Refused
from discovery.identity import Identity
from tests.refusals import refusal_code

ME = Identity.from_seed(bytes(32))


def stored(store: SecretStore, value: bytes) -> dict[str, Secret]:
    """Puts a value into the store, and returns the secrets of a mesh in which it is `db`."""
    store.put(envelope := seal(value, ME.pub))
    return {"db": Secret(digest_of(envelope), "ops", 1, ())}


def files(folder: Path) -> list[str]:
    return [path.name for path in folder.iterdir()]


def test_value_outlasts_a_restart_until_it_is_replaced_or_removed(tmp_path: Path) -> None:
    first = stored(SecretStore(tmp_path, ME, holder=True), b"hunter2")
    store = SecretStore(tmp_path, ME, holder=True)
    store.reconcile(first, {})
    assert store.secret("db") == b"hunter2"
    (path,) = tmp_path.iterdir()
    assert b"hunter2" not in path.read_bytes() and path.stat().st_mode & 0o777 == 0o600
    store.reconcile(second := stored(store, b"new"), {})
    assert (store.secret("db"), files(tmp_path)) == (b"new", [second["db"].sha256])
    store.reconcile({}, {})
    assert files(tmp_path) == [] and "qd secrets set db" in store.why_missing("db")


def test_value_whose_record_never_comes_is_deleted(tmp_path: Path) -> None:
    now_s = 0.0
    store = SecretStore(tmp_path, ME, holder=True, now_s=lambda: now_s)
    stored(store, b"hunter2")
    store.reconcile({}, {})
    assert len(files(tmp_path)) == 1
    now_s = PENDING_RETENTION_S
    store.reconcile({}, {})
    assert files(tmp_path) == []


def test_file_that_cannot_be_decrypted_stays_until_its_value_is_fetched_again(tmp_path: Path) -> None:
    secrets = stored(first := SecretStore(tmp_path, ME, holder=True), b"hunter2")
    digest = secrets["db"].sha256
    new_key = Identity.generate()
    store = SecretStore(tmp_path, new_key, holder=True)
    store.reconcile(secrets, {})
    assert (store.missing_digests(), files(tmp_path)) == ({digest}, [digest])
    assert "on this host" in store.why_missing("db")
    store.put(first.envelope_for(digest, new_key.pub))
    assert unseal((tmp_path / digest).read_bytes(), new_key) == b"hunter2"


def test_host_that_became_limited_deletes_all_and_takes_none(tmp_path: Path) -> None:
    secrets = stored(SecretStore(tmp_path, ME, holder=True), b"hunter2")
    store = SecretStore(tmp_path, ME, holder=False)
    store.reconcile(secrets, {})
    with pytest.raises(Refused):
        stored(store, b"new")
    assert (store.secret("db"), store.missing_digests(), files(tmp_path)) == (None, set(), [])


def test_value_that_the_disk_refuses_is_usable_and_written_later(tmp_path: Path) -> None:
    store, envelope = SecretStore(tmp_path / "gone" / "secrets", ME, holder=True), seal(b"hunter2", ME.pub)
    secrets = {"db": Secret(digest_of(envelope), "ops", 1, ())}
    store.reconcile(secrets, {})
    store.put(envelope)
    with pytest.raises(OSError):
        asyncio.run(store.wait_until_saved())
    assert store.secret("db") == b"hunter2"
    (tmp_path / "gone").mkdir()
    store.reconcile(secrets, {})
    assert files(tmp_path / "gone" / "secrets") == [digest_of(envelope)]


def test_values_from_the_disk_and_from_a_member_are_masked(tmp_path: Path) -> None:
    envelope = seal(b"value-on-disk", ME.pub)
    (tmp_path / digest_of(envelope)).write_bytes(envelope)
    stored(SecretStore(tmp_path, ME, holder=True), b"value-of-member")
    assert "value" not in mask_message("got value-on-disk and value-of-member")


def test_file_with_the_value_of_another_secret_is_not_used(tmp_path: Path) -> None:
    (tmp_path / ("0" * 64)).write_bytes(seal(b"hunter2", ME.pub))
    store = SecretStore(tmp_path, ME, holder=True)
    store.reconcile({"db": Secret("0" * 64, "ops", 1, ())}, {})
    assert store.secret("db") is None


def test_limit_of_unnamed_values_does_not_block_a_new_contact(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("agent.secrets.secret_store.PENDING_MAX", 1)
    store = SecretStore(tmp_path, ME, holder=True)
    stored(store, b"unnamed")
    envelope = seal(b"json://a.example", ME.pub)
    assert refusal_code(store.put, envelope) == "busy"
    contacts = {"phone": Secret(digest_of(envelope), "ops", 1, ())}
    assert store.reconcile({}, contacts)
    store.put(envelope)
    assert not store.reconcile({}, contacts)
    assert store.value(contacts["phone"]) == b"json://a.example"


def test_withheld_secret_is_refused_when_a_peer_sends_it(tmp_path: Path) -> None:
    envelope = seal(b"hunter2", ME.pub)
    store = SecretStore(tmp_path, ME, holder=True)
    store.reconcile({"db": Secret(digest_of(envelope), "ops", 1, ())}, {}, frozenset({"db"}))
    with pytest.raises(Refused, match="admitted with --no-secrets"):
        store.put(envelope)
    assert store.secret("db") is None
