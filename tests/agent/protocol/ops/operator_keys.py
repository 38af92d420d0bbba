"""Keys and certificates of operators, and the role that a file gives them."""

import base64
import subprocess
from pathlib import Path

import pytest

from agent.protocol.ops.operator_lines import parse_operators
from agent.protocol.ops.operators_file import match_operator
from discovery.errors import Refused
from discovery.identity import Identity
from discovery.sshkey import CERT_SUFFIX, USER_CERT, PublicKey, blob_of, strings
from tests.needs import need

KEY = Identity.from_seed(b"a" * 32).pub_openssh()
OTHER_IDENTITY = Identity.from_seed(b"b" * 32)
OTHER = OTHER_IDENTITY.pub_openssh()
NOW_MS = 1_800_000_000_000


def line_of(kind: str, *parts: bytes) -> str:
    """A line with a key of these parts."""
    return f"{kind} {base64.b64encode(strings(kind.encode(), *parts)).decode()}"


SK_KEY = line_of("sk-ssh-ed25519@openssh.com", Identity.from_seed(b"s" * 32).pub, b"ssh:")


def role_of(text: str, key: str = KEY, peer_addr: str | None = "10.1.2.3", now_ms: int = NOW_MS) -> str:
    """The role that a file gives a key, or the code by which it is refused."""
    lines, _ = parse_operators(text)
    try:
        return match_operator(lines, blob_of(key), peer_addr, now_ms).role
    except Refused as error:
        return error.code


class Authority:
    """A certificate authority, by ssh-keygen."""

    def __init__(self, place: Path, kind: str = "ed25519") -> None:
        self.place = place
        self.number = 0
        bits = ["-b", {"rsa": "2048", "ecdsa": "384"}[kind]] if kind != "ed25519" else []
        self.run("-q", "-t", kind, *bits, "-N", "", "-C", "the-ca", "-f", str(place / "ca"))
        self.pub = (place / "ca.pub").read_text().strip()

    def run(self, *args: str) -> None:
        subprocess.run(["ssh-keygen", *args], check=True, cwd=self.place, capture_output=True)

    def issue(self, *args: str, principals: str = "op", valid: str = "always:forever") -> str:
        """The certificate line of a new key."""
        self.number += 1
        name = f"user{self.number}"
        self.run("-q", "-t", "ed25519", "-N", "", "-f", name)
        who = ["-n", principals] if principals else []
        self.run("-q", "-s", "ca", "-I", "ops1-cert", *who, "-V", valid, *args, f"{name}.pub")
        return (self.place / f"{name}-cert.pub").read_text().strip()


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    need("ssh-keygen")
    return Authority(tmp_path_factory.mktemp("ca"))


def trusts(ca: Authority, *options: str) -> str:
    return ",".join(("cert-authority", 'environment="QD_ROLE=operate"', *options)) + f" {ca.pub}"


def certificate_of(
    key: str, *, valid_s: tuple[int, int] = (0, 2**40), critical: bytes = b"", extensions: bytes = b""
) -> bytes:
    """Returns a user certificate for the principal `op`, signed by OTHER, without running ssh-keygen."""
    plain = PublicKey.parse(blob_of(key))
    kind = plain.type.removesuffix("@openssh.com") + CERT_SUFFIX
    serial = bytes(8)
    signed = strings(kind.encode(), b"nonce", *plain.parts) + serial + USER_CERT.to_bytes(4)
    signed += strings(b"ops1-cert", strings(b"op"))
    signed += b"".join(seconds.to_bytes(8) for seconds in valid_s)
    signed += strings(critical, extensions, b"", blob_of(OTHER))
    return signed + strings(strings(b"ssh-ed25519", OTHER_IDENTITY.sign(signed)))
