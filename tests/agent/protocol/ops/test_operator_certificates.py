"""Tests of certificates as keys of operators. ssh-keygen makes them."""

import subprocess
from pathlib import Path

import pytest

from agent.protocol.ops.operator_lines import parse_operators
from agent.protocol.ops.operators_file import match_operator
from discovery.errors import Refused
from discovery.sshkey import blob_of, fingerprint, strings
from tests.agent.protocol.ops.operator_keys import (
    KEY,
    NOW_MS,
    OTHER,
    SK_KEY,
    Authority,
    certificate_of,
    role_of,
    trusts,
)
from tests.agent.protocol.ops.operator_keys import ca as ca
from tests.needs import need
from tests.refusals import refusal_code


def test_certificate_of_a_trusted_ca_has_the_role_of_its_line(ca: Authority) -> None:
    certificate = ca.issue()
    assert role_of(trusts(ca), certificate) == "operate"
    operator = match_operator(parse_operators(trusts(ca))[0], blob_of(certificate), None, NOW_MS)
    assert operator.comment == "ops1-cert"
    plain = (ca.place / f"user{ca.number}.pub").read_text()
    assert operator.fingerprint == fingerprint(blob_of(plain))


def test_ca_line_admits_neither_the_ca_key_nor_the_bare_key_of_a_certificate(ca: Authority) -> None:
    ca.issue()
    bare = (ca.place / f"user{ca.number}.pub").read_text()
    assert role_of(trusts(ca), ca.pub) == "unknown_key"
    assert role_of(trusts(ca), bare) == "unknown_key"


def test_certificate_is_not_admitted_by_a_plain_line_of_its_key_or_ca(ca: Authority) -> None:
    certificate = ca.issue()
    bare = (ca.place / f"user{ca.number}.pub").read_text().strip()
    assert role_of(f"{bare}\n{ca.pub}", certificate) == "unknown_key"


def test_certificate_of_an_unknown_ca_is_an_unknown_key(ca: Authority, tmp_path: Path) -> None:
    assert role_of(trusts(ca), Authority(tmp_path).issue()) == "unknown_key"


@pytest.mark.parametrize("kind", ["rsa", "ecdsa"])
def test_certificate_of_a_ca_of_another_kind_of_key_is_admitted(tmp_path: Path, kind: str) -> None:
    need("ssh-keygen")
    other = Authority(tmp_path, kind)
    assert role_of(trusts(other), other.issue()) == "operate"


def test_certificate_signed_with_sha1_is_refused(tmp_path: Path) -> None:
    need("ssh-keygen")
    old = Authority(tmp_path, "rsa")
    try:
        certificate = old.issue("-t", "ssh-rsa")
    except subprocess.CalledProcessError:
        pytest.skip("this ssh-keygen signs with SHA-1 no more")
    assert role_of(trusts(old), certificate) == "certificate"


@pytest.mark.parametrize(
    ("principals", "options", "outcome"),
    [
        ("op", (), "operate"),
        ("root,op", (), "operate"),
        ("root", (), "principal"),
        ("", (), "principal"),
        ("op", ('principals="ops,oncall"',), "principal"),
        ("oncall", ('principals="ops,oncall"',), "operate"),
        ("", ('principals="ops,oncall"',), "principal"),
        ("op", ('from="10.0.0.0/8"',), "operate"),
        ("op", ('from="!10.0.0.0/8,*"',), "from_address"),
        ("op", ('expiry-time="20200101"',), "key_expired"),
    ],
)
def test_certificate_is_judged_by_principals_and_by_the_options_of_its_line(
    ca: Authority, principals: str, options: tuple[str, ...], outcome: str
) -> None:
    assert role_of(trusts(ca, *options), ca.issue(principals=principals)) == outcome


@pytest.mark.parametrize(
    ("valid", "outcome"),
    [
        ("always:forever", "operate"),
        ("20200101:20210101", "key_expired"),
        ("20500101:20510101", "certificate"),
        ("20200101:20500101", "operate"),
    ],
)
def test_certificate_is_good_within_its_validity_only(ca: Authority, valid: str, outcome: str) -> None:
    assert role_of(trusts(ca), ca.issue(valid=valid)) == outcome


@pytest.mark.parametrize(
    ("args", "outcome"),
    [
        (("-O", "source-address=10.0.0.0/8"), "operate"),
        (("-O", "source-address=192.168.0.0/16"), "from_address"),
        (("-O", "force-command=/bin/true"), "certificate"),
        (("-O", "critical:made-up@example.com=x"), "certificate"),
        (("-O", "extension:made-up@example.com=x"), "operate"),
        (("-O", "clear"), "operate"),
    ],
)
def test_certificate_demands_are_enforced_or_it_is_refused(
    ca: Authority, args: tuple[str, ...], outcome: str
) -> None:
    assert role_of(trusts(ca), ca.issue(*args)) == outcome


def test_what_a_certificate_does_not_permit_a_visitor_is_taken_from_him(ca: Authority) -> None:
    for args, without in (
        ((), set()),
        (("-O", "no-pty"), {"pty"}),
        (("-O", "clear"), {"pty", "agent-forwarding"}),
    ):
        operator = match_operator(parse_operators(trusts(ca))[0], blob_of(ca.issue(*args)), None, NOW_MS)
        assert operator.without == without


def test_certificate_that_demands_user_verification_passes_it_on(ca: Authority) -> None:
    certificate = ca.issue("-O", "verify-required")
    operator = match_operator(parse_operators(trusts(ca))[0], blob_of(certificate), None, NOW_MS)
    with pytest.raises(Refused) as caught:
        operator.check_presence(None)
    assert caught.value.code == "not_verified"


def test_host_certificate_is_refused(ca: Authority) -> None:
    assert role_of(trusts(ca), ca.issue("-h")) == "certificate"


def test_certificate_with_any_byte_altered_lets_nobody_in(ca: Authority) -> None:
    lines, _ = parse_operators(trusts(ca))
    blob = blob_of(ca.issue())
    assert match_operator(lines, blob, None, NOW_MS).role == "operate"
    for at in range(len(blob)):
        altered = bytearray(blob)
        altered[at] ^= 0x01
        with pytest.raises(Refused):
            match_operator(lines, bytes(altered), None, NOW_MS)


def test_certificate_cut_short_or_made_longer_lets_nobody_in(ca: Authority) -> None:
    lines, _ = parse_operators(trusts(ca))
    blob = blob_of(ca.issue())
    for broken in [*(blob[:n] for n in range(len(blob))), blob + b"\0"]:
        with pytest.raises(Refused):
            match_operator(lines, broken, None, NOW_MS)


def test_certificate_is_valid_from_its_first_second_until_before_its_last() -> None:
    lines, _ = parse_operators(f"cert-authority {OTHER}")
    certificate = certificate_of(KEY, valid_s=(1, 2))
    codes = [refusal_code(match_operator, lines, certificate, None, ms) for ms in (999, 1000, 1999, 2000)]
    assert codes == ["certificate", None, None, "key_expired"]


@pytest.mark.parametrize("option", ["", ",no-touch-required"])
@pytest.mark.parametrize("extensions", [b"", strings(b"no-touch-required", b"")], ids=["plain", "waiving"])
def test_touch_is_waived_only_if_both_line_and_certificate_waive_it(option: str, extensions: bytes) -> None:
    lines, _ = parse_operators(f"cert-authority,verify-required{option} {OTHER}")
    operator = match_operator(lines, certificate_of(SK_KEY, extensions=extensions), None, NOW_MS)
    assert operator.touch_required == (not option or not extensions)
    assert operator.verify_required


@pytest.mark.parametrize(
    ("sources", "code"), [([b"bastion"], "certificate"), ([b"192.0.2.1", b"10.0.0.1"], "unknown_key")]
)
def test_certificate_with_an_unreadable_or_repeated_source_address_is_refused(sources, code) -> None:
    lines, _ = parse_operators(f"cert-authority {OTHER}")
    critical = b"".join(strings(b"source-address", strings(source)) for source in sources)
    assert (
        refusal_code(match_operator, lines, certificate_of(KEY, critical=critical), "10.0.0.1", NOW_MS)
        == code
    )
