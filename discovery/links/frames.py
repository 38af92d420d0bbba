"""Frames of a link: four bytes of length and a msgpack array `[kind, id, method, body]`.

The side that starts a call or a stream chooses its id. The kind shows which side started it, so both sides can number
from 1 without a conflict.
"""

from collections.abc import Iterator
from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.text import clean

ERROR_TEXT_MAX = 500
LENGTH_BYTES = 4
ITEM_COST_BYTES = 256
"""Cost of a stream's item besides its bytes, because small items use memory too."""


class Kind(IntEnum):
    """The type of an RPC frame.

    The caller sends CALL, STREAM, CANCEL, CREDIT and TUNNEL. The server responds with RESULT, ERROR, ITEM and END.

    A tunnel is requested with TUNNEL and accepted with RESULT. Each side then sends only as many bytes (DATA) as the
    other has allowed (GRANT). The tunnel's id can be reused once both sides have sent SHUT. The server sends the
    `_BACK` variants of these three kinds.
    """

    CALL = 0
    RESULT = 1
    ERROR = 2
    STREAM = 3
    ITEM = 4
    END = 5
    CANCEL = 6
    CREDIT = 7
    TUNNEL = 8
    DATA = 9
    DATA_BACK = 10
    GRANT = 11
    GRANT_BACK = 12
    SHUT = 13
    SHUT_BACK = 14


class Frame(msgspec.Struct, array_like=True, frozen=True):
    """One message on an RPC connection.

    Depending on `kind`, `body` is a request, a result, a stream item, an error, tunnel data, or a byte count for flow
    control. The body of a SHUT frame, which closes a tunnel, is an error or None.
    """

    kind: Annotated[int, Meta(ge=0, le=255)]
    id: Annotated[int, Meta(ge=0, le=2**53)]
    method: Annotated[str, Meta(max_length=64)] = ""
    body: object = None


class BadFrame(RemoteError):
    """Raised for an invalid RPC frame. The connection is then closed, and the error is counted under `code`."""

    def __init__(self, code: str, sentence: str) -> None:
        super().__init__(sentence)
        self.code = code


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Frame)


def encode(kind: Kind, call: int, method: str = "", body: object = None) -> bytearray:
    """Returns the encoded frame with its length in front.

    Raises TypeError, ValueError or OverflowError if the body isn't a plain value.
    """
    encoded = bytearray(LENGTH_BYTES)
    _encoder.encode_into(Frame(kind, call, method, body), encoded, LENGTH_BYTES)
    encoded[:LENGTH_BYTES] = (len(encoded) - LENGTH_BYTES).to_bytes(LENGTH_BYTES, "big")
    return encoded


def decode(data: bytes | memoryview) -> Frame:
    """Decodes an RPC frame whose length prefix has been removed. Raises BadFrame if it is invalid."""
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError, OverflowError) as error:
        raise BadFrame("bad_frame", f"a frame that can't be decoded: {error}") from error


class FrameSplitter:
    """Splits a byte stream into frames of at most `max_bytes`."""

    def __init__(self, max_bytes: int) -> None:
        self._max = max_bytes
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yields the complete frames, without their lengths. Raises BadFrame if a frame is too large."""
        self._buffer += data
        buffer = self._buffer
        offset = 0
        try:
            while len(buffer) - offset >= LENGTH_BYTES:
                size = int.from_bytes(buffer[offset : offset + LENGTH_BYTES], "big")
                if size > self._max:
                    raise BadFrame("frame_too_large", f"a frame of {size} bytes; {self._max} are allowed")
                end = offset + LENGTH_BYTES + size
                if len(buffer) < end:
                    break
                frame = bytes(buffer[offset + LENGTH_BYTES : end])
                offset = end
                yield frame
        finally:
            del buffer[:offset]


def encode_error(error: BaseException) -> dict[str, str | bool]:
    """Encodes a handler's exception as the body of an ERROR frame. For an unexpected exception, only its type is sent."""
    match error:
        case Refused():
            return {"kind": "refused", "code": error.code, "text": clean(error.sentence[:ERROR_TEXT_MAX])}
        case Unreachable():
            return {
                "kind": "unreachable",
                "maybe_arrived": error.maybe_arrived,
                "text": clean(str(error)[:ERROR_TEXT_MAX]),
            }
        case QuarterdeckError():
            return {"kind": "remote", "text": clean(str(error)[:ERROR_TEXT_MAX])}
        case _:
            return {"kind": "remote", "text": f"internal error ({type(error).__name__})"}


def decode_error(body: object) -> QuarterdeckError:
    """Converts the body of an ERROR frame to an exception. Accepts any body, even a malformed one."""
    fields = body if isinstance(body, dict) else {}
    text = clean(str(fields.get("text", "failed without a message"))[:ERROR_TEXT_MAX])
    match fields.get("kind"):
        case "refused":
            return Refused(clean(str(fields.get("code", "refused"))[:64]), text)
        case "unreachable":
            return Unreachable(text, maybe_arrived=bool(fields.get("maybe_arrived", True)))
        case _:
            return RemoteError(text)
