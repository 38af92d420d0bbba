"""Tests which certificates a probe accepts, with curl as the judge, and the end that it reports."""

import asyncio
import ipaddress
import ssl
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from agent.alerts.records.send_attempt import SendRequest
from agent.mesh.network.probe import tls
from agent.mesh.network.probe.certificates import Lifetime, matches_host
from agent.programs.supervisor.health_checks import check_once
from agent.spec.parser import read_spec
from agent.spec.spec_file import HealthCheck
from agent.system.clocks.deadline import Clocks
from agent.system.clocks.steady_clock import ClockState, SteadyClock
from discovery.errors import LocalError
from tests.agent.mesh.network.probe.servers import OK, probed, served
from tests.agent.programs.supervisor.supervisor_fixture import spec
from tests.fleet.web_site import WebSite
from tests.needs import needs

DAY_S = 86_400
NOW_S = int(time.time())
BY_NAME, BY_ADDRESS = "https://localhost:{}/", "https://127.0.0.1:{}/"


class Issued(NamedTuple):
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(Encoding.PEM)


def issue(name: str, by: Issued | None = None, *hosts: str, days: tuple[float, float] = (-1, 90)) -> Issued:
    """Returns a certificate as a home lab makes it: without key usage and key identifiers. Authorities end in `ca`."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    start, end = (datetime.fromtimestamp(NOW_S + each * DAY_S, UTC) for each in days)
    builder = x509.CertificateBuilder(
        by.certificate.subject if by else subject, subject, key.public_key(), 1, start, end
    )
    if name.endswith("ca"):
        builder = builder.add_extension(x509.BasicConstraints(True, None), critical=False)
    if hosts:
        names = [
            x509.IPAddress(ipaddress.ip_address(h)) if h[0].isdigit() else x509.DNSName(h) for h in hosts
        ]
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return Issued(builder.sign(by.key if by else key, SHA256()), key)


ROOT = issue("root ca", days=(-1000, 1000))
MIDDLE = issue("middle ca", ROOT, days=(-1000, 10))
OLD_MIDDLE = issue("old ca", ROOT, days=(-1000, -1))
WEB = issue("web", ROOT, "localhost")
BELOW_MIDDLE = issue("web", MIDDLE, "localhost")
ALONE = issue("web", None, "localhost")
CASES = {
    "private authority": (BY_NAME, [WEB], ROOT, True),
    "with an intermediate": (BY_NAME, [BELOW_MIDDLE, MIDDLE], ROOT, True),
    "only the intermediate is trusted": (BY_NAME, [BELOW_MIDDLE], MIDDLE, True),
    "only the server is trusted": (BY_NAME, [WEB], WEB, True),
    "self-signed and trusted": (BY_NAME, [ALONE], ALONE, True),
    "needless expired certificate": (BY_NAME, [WEB, OLD_MIDDLE], ROOT, True),
    "common name alone": (BY_NAME, [issue("localhost", ROOT)], ROOT, True),
    "address": (BY_ADDRESS, [issue("web", ROOT, "127.0.0.1")], ROOT, True),
    "address as common name": (BY_ADDRESS, [issue("127.0.0.1", ROOT)], ROOT, True),
    "self-signed": (BY_NAME, [ALONE], ROOT, False),
    "intermediate missing": (BY_NAME, [BELOW_MIDDLE], ROOT, False),
    "intermediate expired": (BY_NAME, [issue("web", OLD_MIDDLE, "localhost"), OLD_MIDDLE], ROOT, False),
    "expired": (BY_NAME, [issue("web", ROOT, "localhost", days=(-9, -1))], ROOT, False),
    "not valid yet": (BY_NAME, [issue("web", ROOT, "localhost", days=(1, 9))], ROOT, False),
    "another name": (BY_NAME, [issue("localhost", ROOT, "other")], ROOT, False),
    "name for an address": (BY_ADDRESS, [WEB], ROOT, False),
}


@pytest.fixture
def trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The host's bundle, with the root."""
    monkeypatch.delenv("CURL_CA_BUNDLE", raising=False)
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "trusted.pem"))
    (tmp_path / "trusted.pem").write_bytes(ROOT.pem)
    return tmp_path / "trusted.pem"


def server_with(folder: Path, *chain: Issued) -> ssl.SSLContext:
    key = chain[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (folder / "server.pem").write_bytes(key + b"".join(each.pem for each in chain))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "server.pem")
    return context


@pytest.mark.parametrize("case", CASES)
def test_certificate_is_accepted_or_refused(case: str, trusted: Path) -> None:
    url, chain, root, accepted = CASES[case]
    trusted.write_bytes(root.pem)
    server = server_with(trusted.parent, *chain)
    found = probed(url, OK, server)
    assert found.ok if accepted else found.result == "tls" and "certificate" in str(found.detail)
    assert probed(url, OK, server, verify=False).ok


@pytest.mark.parametrize(
    ("case", "end"),
    [
        ("self-signed", "signed certificate; ADVICE"),
        (
            "intermediate missing",
            "its full chain (fullchain.pem), or have this host trust your own authority",
        ),
        (
            "intermediate expired",
            f'the intermediate certificate "{OLD_MIDDLE.certificate.subject.rfc4514_string()[3:]}" has expired',
        ),
        ("expired", "certificate: has expired"),
        ("another name", "it is for another host"),
    ],
)
def test_refused_certificate_is_named_with_its_cure(case: str, end: str, trusted: Path) -> None:
    url, chain, _, _ = CASES[case]
    assert str(probed(url, OK, server_with(trusted.parent, *chain), if_untrusted="ADVICE").detail).endswith(
        end
    )


@pytest.mark.parametrize(("steady_day", "result"), [(-5, "unable"), (5, "tls")])
def test_certificate_that_only_the_wrong_system_clock_rejects_is_no_failure(
    steady_day: int, result: str, trusted: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SteadyClock()
    now = Clocks.read()
    clock.start(ClockState(now.boot, now.boottime_ms, now.wall_ms + steady_day * DAY_S * 1000))
    monkeypatch.setattr(tls, "CLOCK", clock)
    url, chain, _, _ = CASES["expired"]
    assert probed(url, OK, server_with(trusted.parent, *chain)).result == result


@pytest.mark.real_time
@pytest.mark.parametrize("case", ["private authority", "only the intermediate is trusted", "self-signed"])
def test_contact_judges_the_same(case: str, trusted: Path) -> None:
    url, chain, root, accepted = CASES[case]
    trusted.write_bytes(root.pem)

    async def run() -> bytes:
        async with served(OK, server_with(trusted.parent, *chain)) as port:
            asked = SendRequest(url.format(port), "title", "text", "info", "test", action="ping")
            pipes = {"stdin": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
            sender = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "agent.alerts.apprising", **pipes
            )
            return (await sender.communicate(msgspec.json.encode(asked)))[1]

    errors = asyncio.run(run())
    assert errors == b"" if accepted else b"certificate" in errors


@pytest.mark.real_time
@needs("curl")
@pytest.mark.parametrize("case", CASES)
def test_curl_judges_the_same(case: str, trusted: Path) -> None:
    url, chain, root, accepted = CASES[case]
    trusted.write_bytes(root.pem)

    async def run() -> int:
        async with served(OK, server_with(trusted.parent, *chain)) as port:
            curl = await asyncio.create_subprocess_exec(
                "curl", "-q", "-s", "--noproxy", "*", url.format(port)
            )
            return await curl.wait()

    assert asyncio.run(run()) == (0 if accepted else 60)


@pytest.mark.parametrize(
    ("chain", "verify", "ends_in_days", "expiring_in_days"),
    [
        ([WEB], True, 90, 76),
        ([BELOW_MIDDLE, MIDDLE], True, 10, -4),
        ([BELOW_MIDDLE, MIDDLE], False, 10, -4),
        ([WEB, OLD_MIDDLE], True, 90, 76),
        ([issue("web", ROOT, "localhost", days=(-1, 5))], True, 5, 4),
        ([issue("web", ROOT, "localhost", days=(-7, -1))], True, -1, -2),
    ],
)
def test_earliest_end_of_the_chain_is_reported(
    chain: list[Issued], verify: bool, ends_in_days: int, expiring_in_days: int, trusted: Path
) -> None:
    found = probed("tls://localhost:{}", OK, server_with(trusted.parent, *chain), verify=verify)
    assert found.cert_expires_at_ms == (NOW_S + ends_in_days * DAY_S) * 1000
    assert found.cert_expiring_at_ms == (NOW_S + expiring_in_days * DAY_S) * 1000


def test_end_of_the_root_counts_although_the_server_does_not_send_it(trusted: Path) -> None:
    root = issue("short ca", days=(-100, 3))
    trusted.write_bytes(root.pem)
    found = probed(BY_NAME, OK, server_with(trusted.parent, issue("web", root, "localhost")))
    assert found.detail == '200 OK; the root certificate "short ca" valid for 2 days'  # rounded down


def test_roots_are_loaded_once_and_again_when_their_file_changes(
    trusted: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[Any] = []
    new_context = tls._new_context
    monkeypatch.setattr(tls, "_new_context", lambda mode: made.append(mode) or new_context(mode))
    monkeypatch.setattr(tls, "ROOTS_FRESH_S", 0.0)

    async def run() -> None:
        async with served(OK, server_with(trusted.parent, ALONE)) as port:
            health = HealthCheck(http=BY_NAME.format(port), timeout_s=30)
            for _ in range(3):
                assert "signed certificate" in await check_once(health, spec("true"), {})
            assert len(made) == 1
            changed_at_ns = trusted.stat().st_ctime_ns
            while trusted.stat().st_ctime_ns == changed_at_ns:
                trusted.write_bytes(ALONE.pem)
            assert await check_once(health, spec("true"), {}) == ""

    asyncio.run(run())


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion")
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1, ssl.TLSVersion.TLSv1_1])
def test_old_tls_is_accepted_only_without_verify(version: ssl.TLSVersion, trusted: Path) -> None:
    server = server_with(trusted.parent, ALONE)
    server.set_ciphers("DEFAULT:@SECLEVEL=0")
    server.minimum_version = server.maximum_version = version
    with WebSite(server) as site:
        assert probed(site.url, None, verify=False).ok
        detail = str(probed(site.url, None, if_untrusted="advice").detail)
    assert detail.startswith("its TLS is too old") and detail.endswith("; advice")


def test_server_without_tls_is_named_so(trusted: Path) -> None:
    assert probed("tls://127.0.0.1:{}", b"no TLS here, go away\n").detail == "the response is not TLS"
    assert probed("tls://127.0.0.1:{}", b"").detail == "the connection was closed during the TLS handshake"
    details = (probed("tls://127.0.0.1:{}", None, timeout_s=timeout_s).detail for timeout_s in (0.05, 0.5, 5))
    assert "no response to the TLS handshake" in details


@pytest.mark.parametrize(
    ("host", "pattern", "matches"),
    [
        ("a.example.org.", "A.Example.org", True),
        ("my_app.example.org", "*.example.org", True),
        ("a.b.example.org", "*.example.org", False),
        ("example.org", "*.example.org", False),
        ("a.lan", "*.lan", False),
        ("ab.example.org", "a*.example.org", False),
        ("10.0.0.1", "*.0.0.1", False),
    ],
)
def test_wildcard_stands_for_one_label(host: str, pattern: str, matches: bool) -> None:
    assert matches_host(host, [("DNS", pattern)], []) == matches_host(host, [], [pattern]) == matches


def test_certificate_that_ends_before_its_start_is_expiring_at_its_end() -> None:
    assert Lifetime(2000, 1000).expiring_at_ms == 1000


def test_certificate_is_matched_against_the_tls_name(trusted):
    authority = issue("origin ca")
    trusted.write_bytes(authority.pem)
    server = server_with(trusted.parent, issue("origin", authority, "origin.test"))
    assert probed("https://127.0.0.1:{}/", OK, server, tls_name="origin.test").ok
    assert probed("https://127.0.0.1:{}/", OK, server, tls_name="other.test").result == "tls"


def test_own_authority_replaces_those_of_the_host(trusted: Path) -> None:
    other = issue("other ca")
    own, public = issue("web", other, "localhost"), WEB
    path = trusted.with_name("own.pem")
    assert probed(BY_NAME, OK, server_with(trusted.parent, own), ca=str(path)).result == "unable"
    for content in (b"", b"text"):
        path.write_bytes(content)
        assert "no PEM" in probed(BY_NAME, OK, server_with(trusted.parent, own), ca=str(path)).detail
    path.write_bytes("# Zürich\r\n".encode() + other.pem.replace(b"\n", b"\r\n"))
    for ca in (str(path), other.pem.decode()):
        assert probed(BY_NAME, OK, server_with(trusted.parent, own), ca=ca).ok
        assert probed(BY_ADDRESS, OK, server_with(trusted.parent, own), ca=ca).result == "tls"
        assert probed(BY_NAME, OK, server_with(trusted.parent, public), ca=ca).result == "tls"


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ('ca = "ca.pem"', "absolute path"),
        ('ca = "/ca.pem"\nverify = false', "leave out one"),
        ('ca = "-----BEGIN PRIVATE KEY-----"', "private key"),
    ],
)
def test_spec_takes_a_certificate_or_a_path_as_ca(keys: str, error: str) -> None:
    check = '[[check]]\nname = "web"\nurl = "https://web.test/"\n'
    assert read_spec(f'{check}ca = """\n{ROOT.pem.decode()}"""').check[0].ca == ROOT.pem.decode()
    with pytest.raises(LocalError, match=error):
        read_spec(check + keys)
