import hashlib

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from discovery.identity import Identity
from discovery.shared_key import SharedKeys

A, B, C = (Identity.from_seed(bytes([i]) * 32) for i in (1, 2, 3))


def test_both_nodes_of_a_pair_compute_the_same_key() -> None:
    keys = {SharedKeys(A.key).key_for(B.pub), SharedKeys(B.key).key_for(A.pub)}
    assert len(keys) == 1
    assert keys.isdisjoint({SharedKeys(C.key).key_for(A.pub), SharedKeys(C.key).key_for(B.pub)})


def test_the_public_key_is_converted_as_rfc_7748_says() -> None:
    """The public half of the converted private key is what others compute from the ed25519 public key."""
    scalar = hashlib.sha512(bytes([1]) * 32).digest()[:32]
    converted = X25519PrivateKey.from_private_bytes(scalar).public_key()
    secret = X25519PrivateKey.from_private_bytes(hashlib.sha512(bytes([2]) * 32).digest()[:32]).exchange(
        converted
    )
    expected = hashlib.blake2b(secret, digest_size=32, person=b"quarterdeck pair").digest()
    assert SharedKeys(B.key).key_for(A.pub) == expected


def test_a_public_key_whose_secrets_anybody_knows_has_no_shared_key() -> None:
    of_order_1, of_order_2 = (1).to_bytes(32, "little"), (2**255 - 20).to_bytes(32, "little")
    assert [SharedKeys(A.key).key_for(pub) for pub in (of_order_1, of_order_2, bytes(32))] == [None] * 3
