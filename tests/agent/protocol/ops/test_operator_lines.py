"""Tests of the lines of `authorized_operators`: the role that each gives, its options, and which lines are void."""

import os
import time
from collections.abc import Iterator

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from hypothesis import given
from hypothesis import strategies as st

from agent.protocol.ops.operator_lines import (
    InvalidLine,
    parse_expiry,
    parse_operators,
    parse_sources,
    portable_line,
)
from agent.protocol.ops.operators_file import LoginSource, match_operator, source_allowed
from discovery.errors import Refused
from discovery.sshkey import blob_of, fingerprint
from tests.agent.protocol.ops.operator_keys import KEY, NOW_MS, OTHER, SK_KEY, line_of, role_of


@pytest.mark.parametrize(
    ("text", "role"),
    [
        (f"{KEY} ops1", "observe"),
        (f'environment="QD_ROLE=observe" {KEY}', "observe"),
        (f'environment="QD_ROLE=operate" {KEY} ops1', "operate"),
        (f'ENVIRONMENT="QD_ROLE=admin" {KEY}', "admin"),
        (f'environment="QD_ROLE=Admin" {KEY}', "admin"),
        (f'  \tenvironment="QD_ROLE=admin"   {KEY}\r', "admin"),
        (f'# a comment\n\n   # another\n{OTHER}\nenvironment="QD_ROLE=admin" {KEY}', "admin"),
        (f'environment="QD_ROLE=admin",from="10.0.0.0/8,!10.9.9.9" {KEY} x, y "z"', "admin"),
        (f'from="192.168.0.1" {KEY}', "from_address"),
        (f'expiry-time="20200101" {KEY}', "key_expired"),
        (f'expiry-time="20200101" {KEY}\nenvironment="QD_ROLE=operate" {KEY}', "operate"),
        (f'{KEY}\nenvironment="QD_ROLE=operate" {KEY}', "observe"),
        (OTHER, "unknown_key"),
        ("", "unknown_key"),
        (f"cert-authority {KEY}", "unknown_key"),
        (f'restrict,environment="QD_ROLE=operate" {KEY}', "operate"),
        (
            f"no-pty,no-port-forwarding,no-agent-forwarding,no-X11-forwarding,no-user-rc {KEY}",
            "observe",
        ),
        (
            f'restrict,port-forwarding,X11-forwarding,user-rc,permitopen="*:*",permitlisten="1" {KEY}',
            "observe",
        ),
        (f'tunnel="0",principals="ops",environment="LANG=C",environment="QD_ROLE=admin" {KEY}', "admin"),
        (f'expiry-time="20990101Z",expiry-time="20200101Z" {KEY}', "key_expired"),
        (f'from="*.example.org,192.168.0.1" {KEY}', "from_address"),
    ],
)
def test_line_gives_its_role(text: str, role: str) -> None:
    assert role_of(text) == role


@pytest.mark.parametrize(
    ("options", "without"),
    [
        ("no-user-rc", set()),
        ("no-pty", {"pty"}),
        ("no-agent-forwarding", {"agent-forwarding"}),
        ("restrict", {"pty", "agent-forwarding"}),
        ("restrict,pty", {"agent-forwarding"}),
        ("pty,restrict", {"pty", "agent-forwarding"}),
        ("no-pty,PTY,agent-forwarding", set()),
    ],
)
def test_what_a_line_takes_from_a_visitor_is_taken(options: str, without: set[str]) -> None:
    assert (
        match_operator(parse_operators(f"{options} {KEY}")[0], blob_of(KEY), None, NOW_MS).without == without
    )


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ('command="/bin/true"', "command is not enforced"),
        ('no-pty="x"', "no-pty takes no value"),
        ('subject="x"', "subject is not enforced"),
        ("made-up", "made-up is not enforced"),
        ('environment="QD_ROLE=root"', "role 'root' is unknown"),
        ('environment="QD_ROLE="', "role '' is unknown"),
        ('environment="QD_ROLE"', "only QD_ROLE"),
        ('environment="QD_ROLLE=admin"', "only QD_ROLE"),
        ('environment="QD_ROLE=admin",environment="QD_ROLE=observe"', "appears twice"),
        ('from="10.0.0.1",from="10.0.0.2"', "appears twice"),
        ("environment", "needs a value"),
        ("from=10.0.0.1", "can't parse the options"),
        ('from="10.0.0.1', "unclosed quote"),
        ('from=""', "not an address"),
        ('from="*.example.com"', "host names are not supported"),
        ('from="!bastion"', "not an address"),
        ('from="10.0.0.1/8"', "not an address, block"),
        ('expiry-time="tomorrow"', "is not YYYYMMDD"),
        ('expiry-time="20261301"', "is not a date"),
        ('expiry-time="202601011"', "is not YYYYMMDD"),
        ("expiry-time", "needs a value"),
        ('cert-authority,principals="a",principals="b"', "appears twice"),
        ('cert-authority,principals=","', "principals= is empty"),
        ('cert-authority="yes"', "takes no value"),
        ("verify-required", "needs a security key"),
        ('environment="QD_ROLE=admin",', "can't parse the options"),
        (',environment="QD_ROLE=admin"', "can't parse the options"),
        ('environment="QD_ROLE=admin"x', "can't parse the options"),
    ],
)
def test_line_with_an_option_not_enforced_or_not_readable_is_void_and_named(options: str, why: str) -> None:
    text = f"{OTHER}\n{options} {KEY} ops1"
    lines, problems = parse_operators(text)
    assert [line.number for line in lines] == [1]
    assert len(problems) == 1
    assert problems[0].startswith("line 2: ")
    assert why in problems[0]
    assert problems[0].endswith("the line is ignored")
    assert role_of(text) == "unknown_key"


@pytest.mark.parametrize(
    "line",
    [
        "ssh-ed25519",
        "ssh-ed25519 !!!!",
        "ssh-ed25519 AAAA",
        KEY[:-8],
        KEY.replace("ssh-ed25519 ", "ssh-rsa "),
        "ssh-dss AAAAB3NzaC1kc3MAAACBAA==",
        "just some words here",
        "\x1b[31mred",
        "\x1f",
        "\x0c\x1c",
        'environment="QD_ROLE=admin"',
        f"ssh-ed25519\x1f{KEY.split()[1]}",
        line_of("ssh-ed25519", b"short"),
        line_of("ssh-ed25519", b"k" * 32, b"more"),
        line_of("ecdsa-sha2-nistp256", b"nistp384", b"\x04" + b"\1" * 64),
        line_of("ecdsa-sha2-nistp256", b"nistp256", b"\x04" + b"\1" * 64),
    ],
)
def test_line_without_a_sound_key_is_void_and_told_without_control_characters(line: str) -> None:
    lines, problems = parse_operators(line)
    assert lines == []
    assert len(problems) == 1
    assert problems[0].isprintable()


def test_weak_rsa_key_is_void() -> None:
    numbers = rsa.generate_private_key(65537, 1024).public_key().public_numbers()
    line = line_of("ssh-rsa", b"\1\0\1", b"\0" + numbers.n.to_bytes(128, "big"))
    assert "1024 bits" in parse_operators(line)[1][0]


@given(st.text(max_size=200))
def test_any_text_parses_without_raising_and_lets_nobody_in(text: str) -> None:
    lines, problems = parse_operators(text)
    assert lines == []
    assert all(problem.isprintable() for problem in problems)


@given(st.text(alphabet='abc"\\,=! \t-', max_size=60))
def test_any_options_before_a_key_give_at_most_observe(options: str) -> None:
    lines, problems = parse_operators(f"{options} {KEY}")
    assert all(line.role == "observe" for line in lines)
    assert len(lines) + len(problems) == (0 if options.strip().startswith("#") else 1)


def test_comment_names_the_operator_and_the_fingerprint_does_where_there_is_none() -> None:
    lines, _ = parse_operators(f"{KEY} ops1 \x07@laptop\n{OTHER}")
    assert match_operator(lines, blob_of(KEY), None, NOW_MS).comment == r"ops1 \x07@laptop"
    operator = match_operator(lines, blob_of(OTHER), None, NOW_MS)
    assert operator.comment == operator.fingerprint == fingerprint(blob_of(OTHER))


# -- expiry-time -------------------------------------------------------------------------------------


@pytest.fixture
def berlin() -> Iterator[None]:
    before = os.environ.get("TZ")
    os.environ["TZ"] = "CET-1CEST,M3.5.0,M10.5.0/3"
    time.tzset()
    yield
    os.environ.pop("TZ") if before is None else os.environ.update(TZ=before)
    time.tzset()


@pytest.mark.parametrize(
    ("value", "utc"),
    [
        ("20260101", "2025-12-31T23:00:00"),
        ("20260701", "2026-06-30T22:00:00"),
        ("202607011230", "2026-07-01T10:30:00"),
        ("20260701123045", "2026-07-01T10:30:45"),
        ("20260701Z", "2026-07-01T00:00:00"),
        ("202607011230Z", "2026-07-01T12:30:00"),
        ("20260701123045Z", "2026-07-01T12:30:45"),
        ("20260701z", "2026-07-01T00:00:00"),
        ("202607011230UTC", "2026-07-01T12:30:00"),
    ],
)
def test_expiry_time_is_local_or_with_z_utc(berlin: None, value: str, utc: str) -> None:
    assert time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(parse_expiry(value))) == utc


def test_key_is_good_up_to_its_expiry_and_not_beyond() -> None:
    text = f'expiry-time="20300101Z" {KEY}'
    moment = int(parse_expiry("20300101Z")) * 1000
    assert role_of(text, now_ms=moment) == "observe"
    assert role_of(text, now_ms=moment + 1) == "key_expired"


@pytest.mark.parametrize(
    "value", ["", "2026", "20260101 Z", "20260101T10", "２０２６０１０１", "20260230", "202601012460"]
)
def test_expiry_time_of_another_shape_is_void(value: str) -> None:
    with pytest.raises(InvalidLine):
        parse_expiry(value)


# -- from --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("patterns", "addr", "allowed"),
    [
        ("10.1.2.3", "10.1.2.3", True),
        ("10.1.2.3", "10.1.2.4", False),
        ("10.0.0.0/8", "10.200.0.1", True),
        ("10.0.0.0/8,!10.1.0.0/16", "10.1.2.3", False),
        ("!10.1.0.0/16,10.0.0.0/8", "10.1.2.3", False),
        ("!10.1.0.0/16,10.0.0.0/8", "10.2.2.3", True),
        ("!10.1.2.3", "10.9.9.9", False),
        ("10.1.*", "10.1.2.3", True),
        ("10.1.2.?", "10.1.2.3", True),
        ("10.1.2.?", "10.1.2.33", False),
        ("1?.1.2.3", "1x.1.2.3", False),
        ("*", "2001:db8::1", True),
        ("*,!10.*", "10.1.2.3", False),
        ("2001:db8::/32", "2001:DB8:0::7", True),
        ("2001:DB8:*", "2001:db8::7", True),
        ("2001:db8::/32", "10.1.2.3", False),
        ("10.0.0.0/8", "::ffff:10.1.2.3", True),
        ("fe80::/10", "fe80::1%eth0", True),
        ("10.0.0.0/8", "not an address", False),
        ("*", None, False),
    ],
)
def test_source_patterns_decide_by_address(patterns: str, addr: str | None, allowed: bool) -> None:
    assert source_allowed(parse_sources(patterns), addr) is allowed


# -- hardware keys -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "flags", "code"),
    [
        ("", 0x01, None),
        ("", 0x00, "not_touched"),
        ("", None, "not_touched"),
        ("no-touch-required ", 0x00, None),
        ("verify-required ", 0x05, None),
        ("verify-required ", 0x01, "not_verified"),
        ("verify-required ", None, "not_verified"),
        ("verify-required,no-touch-required ", 0x04, None),
    ],
)
def test_hardware_key_must_say_what_its_line_demands(
    options: str, flags: int | None, code: str | None
) -> None:
    lines, problems = parse_operators(f"{options}{SK_KEY} token")
    assert problems == []
    operator = match_operator(lines, blob_of(SK_KEY), None, NOW_MS)
    if code is None:
        operator.check_presence(flags)
    else:
        with pytest.raises(Refused) as caught:
            operator.check_presence(flags)
        assert caught.value.code == code


def test_ordinary_key_needs_no_touch() -> None:
    match_operator(parse_operators(KEY)[0], blob_of(KEY), None, NOW_MS).check_presence(None)


# -- lines that travel ------------------------------------------------------------------------------


def test_line_of_any_host_means_the_same_on_every_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "UTC-5")
    time.tzset()
    try:
        written = f'restrict,environment="QD_ROLE=operate",expiry-time="20271231",from="10.0.0.1" {KEY} ops1'
        expected = f'environment="QD_ROLE=operate",expiry-time="20271230190000Z",from="10.0.0.1" {KEY} ops1'
        assert portable_line(written) == portable_line(written, "operate") == expected
        assert portable_line(expected) == expected
        newer = (
            f'user-rc,environment="A=b",from="nas,10.0.0.1",principals="x",expiry-time="20300101utc" {KEY}'
        )
        assert portable_line(newer) == f'expiry-time="20300101000000Z",from="10.0.0.1" {KEY}'
        assert portable_line(f"{KEY} ops1", "admin") == f'environment="QD_ROLE=admin" {KEY} ops1'
        with pytest.raises(InvalidLine, match="admin was requested"):
            portable_line(written, "admin")
    finally:
        monkeypatch.undo()
        time.tzset()


def test_address_that_another_node_judged_is_not_judged_again() -> None:
    (line,), _ = parse_operators(f'from="10.9.0.0/16" {KEY}')
    assert match_operator([line], blob_of(KEY), LoginSource.ALREADY_CHECKED, NOW_MS).role == "observe"
    with pytest.raises(Refused) as why:
        match_operator([line], blob_of(KEY), None, NOW_MS)
    assert why.value.code == "from_address"


@pytest.mark.parametrize(
    "options", ['cert-authority,principals="ops,oncall"', "verify-required", "no-touch-required"]
)
def test_portable_line_keeps_the_conditions_of_certificates_and_hardware_keys(options: str) -> None:
    assert portable_line(f"{options} {SK_KEY}") == f"{options} {SK_KEY}"


def test_later_expiry_time_does_not_extend_an_earlier_one() -> None:
    assert role_of(f'expiry-time="20200101Z",expiry-time="20990101Z" {KEY}') == "key_expired"
