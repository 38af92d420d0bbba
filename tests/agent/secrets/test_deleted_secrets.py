"""A deleted secret stays masked after a restart, although no file contains it."""

import pytest

from agent.chain.admin.secrets import Secret
from agent.secrets.envelope import digest_of, seal
from agent.secrets.secret_store import SecretStore
from agent.text import masking
from agent.text.masking import Source, mask
from tests.agent.chain.chain_records import NODES

NODE = NODES[0]
OLD = "old pass/word-17"


def restart(folder):
    masking._spellings_by_secret.clear()
    masking._spellings = masking._Spellings()
    masking._traces = ()
    store = SecretStore(folder / "secrets", NODE, holder=True)
    store.load()
    return store


def set_secret(store, value):
    envelope = seal(value.encode(), NODE.pub)
    store.put(envelope)
    store.reconcile({"db": Secret(digest_of(envelope), "ann", 1, ())}, {})


@pytest.mark.parametrize("restarts_between", [False, True])
def test_replaced_secret_is_masked_after_a_restart(tmp_path, restarts_between):
    store = restart(tmp_path)
    set_secret(store, OLD)
    set_secret(restart(tmp_path) if restarts_between else store, "pass")
    restart(tmp_path)
    line = f"old news: {OLD}, old%20pass%2Fword-17 and {OLD}"
    assert mask(Source.DAEMON_LOG, line) == "old news: •••, ••• and •••"
    assert mask(Source.DAEMON_LOG, "old wine/word-17") == "old wine/word-17"
    assert b"word-17" not in (tmp_path / "deleted_secrets").read_bytes()


def test_value_that_is_set_again_and_again_keeps_a_replaced_secret_masked(tmp_path):
    store = restart(tmp_path)
    set_secret(store, OLD)
    certificate = "\n".join(f"line {number} of a certificate" for number in range(30))
    for _ in range(10):
        set_secret(store, certificate)
    restart(tmp_path)
    assert mask(Source.DAEMON_LOG, f"old news: {OLD}") == "old news: •••"


@pytest.mark.parametrize("content", [b"", b"\xff", b"\x91\x94\xa0\x00\xc4\x00\xc4\x00"])
def test_damaged_file_masks_nothing(tmp_path, content):
    (tmp_path / "deleted_secrets").write_bytes(content)
    restart(tmp_path)
    assert mask(Source.DAEMON_LOG, "a line") == "a line"


def test_damaged_file_is_reported_once(tmp_path):
    (tmp_path / "deleted_secrets").write_bytes(bytes(512))
    assert [len(restart(tmp_path).deleted.problems) for _ in range(2)] == [1, 0]
