"""Strategies for what a host can give its readers: any bytes as names and lines, any number as a time."""

import json
from typing import Any

import msgspec
from hypothesis import strategies as st

_PIECES = [b"\xe9", b"\xff\xfe", b"\xed\xa0\x80", b"\xc3", b"\xc0\xaf", b"\\xe9", b"\\351", b"e9", b"caf"]
_PIECES += [text.encode() for text in ("é", "²", "😀", "\x85", "\u2028", "\x1b[2J", "\x1c", *"\r\n\t )\"'-")]

odd_bytes = st.lists(st.sampled_from(_PIECES) | st.binary(max_size=3), min_size=1, max_size=6).map(b"".join)
odd_lines = odd_bytes.map(lambda data: data.replace(b"\n", b""))
odd_names = odd_bytes.map(lambda data: b"n" + data.replace(b"/", b"").replace(b"\0", b"") + b"n")
odd_seconds = st.sampled_from([-(2**62), -(2**34), -1, 0, 2**31, 2**34, 2**35, 253_402_300_800, 2**62])
odd_times = (
    odd_seconds.map(str)
    | st.integers(-(2**100), 2**100).map(str)
    | st.sampled_from(["NaN", "Infinity", "-Infinity", "1e999", "1.5", "9" * 5000, "²", ""])
).map(str.encode)
"""Times as a program writes them."""


def assert_sendable(value: Any) -> None:
    """Fails unless a value comes back from MessagePack as it is, and is valid JSON in UTF-8."""
    plain = msgspec.to_builtins(value)
    sent = json.dumps(msgspec.msgpack.decode(msgspec.msgpack.encode(plain)), allow_nan=False)
    assert sent == json.dumps(plain)
