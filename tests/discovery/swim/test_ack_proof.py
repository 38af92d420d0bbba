from discovery.identity import Identity, verify
from discovery.shared_key import SharedKeys
from discovery.swim.ack_proof import AckProofs
from discovery.wire import Ping

A, B, C = (Identity.from_seed(bytes([i]) * 32) for i in (1, 2, 3))
FOR_MAC = Ping(1, 2, 3, 4, accepts_mac=True)


def proofs_of(node: Identity) -> AckProofs:
    return AckProofs(node.sign, verify, SharedKeys(node.key).key_for)


def test_a_mac_convinces_only_the_node_that_sent_the_ping() -> None:
    proof = proofs_of(B).create(b"ack", A.pub, FOR_MAC)
    assert not verify(B.pub, b"ack", proof)
    assert proofs_of(A).is_valid(b"ack", B.pub, proof)
    assert not proofs_of(C).is_valid(b"ack", B.pub, proof)


def test_a_mac_is_of_one_statement_and_one_node() -> None:
    proof = proofs_of(B).create(b"ack", A.pub, FOR_MAC)
    assert not proofs_of(A).is_valid(b"other", B.pub, proof)
    assert not proofs_of(A).is_valid(b"ack", C.pub, proof)


def test_a_signature_convinces_everybody() -> None:
    proof = proofs_of(B).create(b"ack", A.pub, Ping(1, 2, 3, 4))
    assert all(checker.is_valid(b"ack", B.pub, proof) for checker in (proofs_of(A), proofs_of(C)))


def test_a_node_without_shared_keys_signs_whatever_is_accepted() -> None:
    keyless = AckProofs(B.sign, verify, None)
    assert not keyless.accepts_mac
    assert verify(B.pub, b"ack", keyless.create(b"ack", A.pub, FOR_MAC))


def test_a_mac_has_16_bytes_and_fewer_prove_nothing() -> None:
    proof = proofs_of(B).create(b"ack", A.pub, FOR_MAC)
    assert len(proof) == 16
    assert not any(proofs_of(A).is_valid(b"ack", B.pub, proof[:length]) for length in range(16))
