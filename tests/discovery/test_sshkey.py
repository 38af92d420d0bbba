"""Tests of reading public keys and certificates."""

import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.errors import RemoteError
from discovery.identity import Identity
from discovery.sshkey import KEY_TYPES, Certificate, PublicKey, blob_of, strings
from tests.needs import needs


@given(st.binary(max_size=200))
def test_key_and_certificate_of_garbage_raise_remote_error_only(blob: bytes) -> None:
    for kind in (b"", strings(b"ssh-ed25519"), strings(b"ssh-ed25519-cert-v01@openssh.com")):
        for shape in (PublicKey, Certificate):
            try:
                shape.parse(kind + blob)
            except RemoteError:
                pass


@needs("ssh-keygen")
@pytest.mark.parametrize("args", [("rsa", "2048"), ("ecdsa", "256"), ("ecdsa", "521"), ("ed25519", "256")])
def test_fingerprint_is_that_of_ssh_keygen(tmp_path: Path, args: tuple[str, str]) -> None:
    file = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", args[0], "-b", args[1], "-N", "", "-f", file], check=True)
    shown = subprocess.run(["ssh-keygen", "-lf", file], check=True, capture_output=True, text=True).stdout
    key = PublicKey.parse(blob_of(file.with_suffix(".pub").read_text()))
    assert shown.split()[1] == key.fingerprint
    assert key.type in KEY_TYPES


def test_valid_signature_with_another_algorithm_name_or_trailing_bytes_is_refused() -> None:
    signer = Identity.from_seed(bytes(32))
    key = PublicKey("ssh-ed25519", (signer.pub,))
    raw = signer.sign(b"data")
    assert key.verify(strings(b"ssh-ed25519", raw), b"data") is None
    for signature in (strings(b"rsa-sha2-512", raw), strings(b"ssh-ed25519", raw, b"")):
        with pytest.raises(RemoteError):
            key.verify(signature, b"data")
