"""Parsers for option values, which come as text from a flag or environment variable, or as a TOML value.

For an invalid value, each parser raises ValueError with a message of the form "reason; fix".
"""

import ipaddress
import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

from agent.text.quantities import DEADLINE_MAX_MS, duration_ms
from discovery.member import Addr
lazy from discovery.backbone.buckets import parse_servers

LONGEST_TAG = 64
BACK_WITHIN_MIN_MS = 5_000
_HOST = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,252})", re.ASCII)
_IPV6 = re.compile(r"[0-9A-Fa-f:.]{2,45}(?:%[A-Za-z0-9._-]{1,32})?", re.ASCII)
_TRUE = frozenset({"1", "true", "yes", "on"})
_FALSE = frozenset({"0", "false", "no", "off"})


def deadline(value: Any) -> int:
    """Parses a command's time limit, such as `5m`, into milliseconds. The maximum is DEADLINE_MAX_MS."""
    return duration_ms(value, DEADLINE_MAX_MS)


def back_within(value: Any) -> int | None:
    """Parses how long a host may stay offline after a shutdown. Returns milliseconds, or None for `never`.

    Raises ValueError for a duration below BACK_WITHIN_MIN_MS.
    """
    if str(value).lower() == "never":
        return None
    ms = duration_ms(value)
    if ms < BACK_WITHIN_MIN_MS:
        raise ValueError("too short; use at least 5s, or never")
    return ms


def host_port(text: str, default_port: int | None = None) -> Addr:
    """Parses `HOST:PORT` or `[IPv6]:PORT`; `default_port` is used if there is no port.

    Raises ValueError("why; what to do") otherwise."""
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or not _IPV6.fullmatch(host):
            raise ValueError("not an address in brackets; write it as [::1]:7433")
        port = rest[1:]
        colon = rest[:1]
        if rest and colon != ":":
            raise ValueError("something other than :PORT after the brackets; write it as [::1]:7433")
    elif text.count(":") > 1:
        raise ValueError("an IPv6 address needs brackets; write it as [::1]:7433")
    else:
        host, colon, port = text.partition(":")
        if not _HOST.fullmatch(host):
            raise ValueError("not a host name or address; write it as HOST:PORT")
    if not colon:
        if default_port is None:
            raise ValueError("no port; write it as HOST:PORT")
        return host, default_port
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 1 <= int(port) <= 65535):
        raise ValueError("not a port; use 1 to 65535")
    return host, int(port)


def listen_at(value: Any) -> Addr:
    """Parses a listen address, `HOST:PORT` or `PORT`. A bare port listens on 127.0.0.1."""
    text = str(value)
    if ":" in text:
        return host_port(text)
    if isinstance(value, bool) or not (text.isascii() and text.isdigit()):
        raise ValueError("neither a port nor an address; write it as 9420 or 0.0.0.0:9420")
    return "127.0.0.1", integer(0, 65535)(value)


def text(value: Any) -> str:
    if not isinstance(value, str) or not value:
        raise ValueError("must be text")
    return value


def drive_type(value: Any) -> str:
    if not re.fullmatch(r".+=\w[\w,+/]*", text(value)):
        raise ValueError("not DISK=TYPE; use something like /dev/sdb=sat")
    return str(value)


def integer(minimum: int, maximum: int) -> Callable[[Any], int]:
    """Returns a parser for integers from `minimum` to `maximum`, inclusive."""

    def read(value: Any) -> int:
        text = str(value)
        if isinstance(value, bool) or not re.fullmatch(r"[0-9]{1,12}", text, re.ASCII):
            raise ValueError(f"not a whole number; use {minimum} to {maximum}")
        if not minimum <= int(text) <= maximum:
            raise ValueError(f"out of range; use {minimum} to {maximum}")
        return int(text)

    return read


def percent(value: Any) -> float:
    try:
        number = float("nan") if isinstance(value, bool) else float(value)
    except TypeError, ValueError:
        number = float("nan")
    if not 1 <= number <= 100:
        raise ValueError("not a percentage; use 1 to 100 (100 = never)")
    return number


def threshold_percent(value: Any) -> float:
    """Parses a percentage from 1 to 100, for a threshold where 100 is an ordinary value and doesn't mean "off"."""
    try:
        return percent(value)
    except ValueError:
        raise ValueError("not a percentage; use a number from 1 to 100") from None


def boolean(value: Any) -> bool:
    if isinstance(value, bool):
        return value
    word = str(value).lower()
    if word not in _TRUE | _FALSE:
        raise ValueError("neither yes nor no; use 1 or 0")
    return word in _TRUE


def path(value: Any) -> Path:
    return Path(text(value)).expanduser().absolute()


def addr(value: Any) -> Addr:
    return host_port(text(value))


def host(value: Any) -> str:
    address = text(value)
    if _HOST.fullmatch(address) or (":" in address and _IPV6.fullmatch(address)):
        return address
    raise ValueError("not a host name or address; specify it without a port")


def bind(value: Any) -> str:
    """Parses the `--bind` option: an IP address, host name, interface name or CIDR network.

    A single-address network, such as `10.0.0.1/32`, is returned as the plain address.
    """
    address = text(value)
    try:
        if "/" not in address:
            return host(address)
        network = ipaddress.ip_network(address, strict=False)
    except ValueError:
        raise ValueError(
            "not an interface, network, address or host name; write it as wg0 or 100.64.0.0/10, without a port"
        ) from None
    return str(network.network_address if network.num_addresses == 1 else network)


def backbone(value: Any) -> str:
    address = text(value)
    scheme, sep, _ = address.partition("://")
    if sep and scheme not in ("nats", "tls"):
        raise ValueError("not a backbone; use HOST:PORT or nats://HOST:PORT")
    if sep:
        parse_servers(address)
    else:
        host_port(address)
    return address


def tag(value: Any) -> tuple[str, str]:
    key, sep, tag_value = text(value).partition("=")
    if (
        not sep
        or not key
        or len(key) > LONGEST_TAG
        or len(tag_value) > LONGEST_TAG
        or not (key + tag_value).isprintable()
    ):
        raise ValueError(f"not a tag; write it as key=value, {LONGEST_TAG} characters each at most")
    return key, tag_value


def command(value: Any) -> tuple[str, ...]:
    try:
        argv = shlex.split(value) if isinstance(value, str) else [text(argument) for argument in value]
    except (TypeError, ValueError) as error:
        raise ValueError(f"not a command ({error}); use a string or a list of arguments") from error
    if not argv:
        raise ValueError("empty command; use a string or a list of arguments")
    return tuple(argv)


def keys(value: Any) -> dict[str, str]:
    if not isinstance(value, dict) or not all(isinstance(key, str) and key for key in value.values()):
        raise ValueError('not a table of keys; write keys.drain = "d"')
    return dict(value)


def choice(*choices: str) -> Callable[[Any], str]:
    def read(value: Any) -> str:
        word = str(value).lower()
        if word not in choices:
            raise ValueError(f"not one of {', '.join(choices)}; use one of them")
        return word

    return read
