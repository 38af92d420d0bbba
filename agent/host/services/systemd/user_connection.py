"""Direct D-Bus connection from a root agent to another user's systemd.

A user's message bus refuses root, and servers often have none. systemd's private socket accepts root.
dbus-fast can only connect to a bus, so this module uses just its codec. The user controls the other end, so responses are
bounded. The codec isn't public API: if a release changes it, the units of other users show up as not watched.
"""

import asyncio
import io
import os
import socket
import struct
from pathlib import Path

from dbus_fast import Message
from dbus_fast._private.unmarshaller import Unmarshaller

HEADER_BYTES = 16
MESSAGE_MAX_BYTES = 1 << 20
SIGNAL = 4
"""D-Bus message type of a signal. The type is the second byte of the header."""


class UserConnection:
    """Minimal replacement for dbus-fast's `MessageBus` that supports only method calls, one at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._lock = asyncio.Lock()
        self._serial = 0

    @property
    def connected(self) -> bool:
        return not self._writer.is_closing()

    async def call(self, message: Message) -> Message:
        """Returns the response to a method call. Raises EOFError or OSError."""
        async with self._lock:
            if not self.connected:
                raise EOFError
            self._serial += 1
            message.serial = self._serial
            self._writer.write(message._marshall(False))
            try:
                while True:
                    response = await self._receive()
                    if response is not None and response.reply_serial == message.serial:
                        return response
            except BaseException:
                self.disconnect()  # half a message may be left in the stream
                raise

    async def _receive(self) -> Message | None:
        """Reads one message. Returns None for a signal, which systemd sends even without a subscription."""
        header = await self._reader.readexactly(HEADER_BYTES)
        byte_order = "<" if header.startswith(b"l") else ">"
        body_bytes, _serial, field_bytes = struct.unpack_from(f"{byte_order}III", header, 4)
        padding_bytes = -field_bytes % 8  # the body starts at a multiple of 8
        size = field_bytes + padding_bytes + body_bytes
        if size > MESSAGE_MAX_BYTES:
            raise ConnectionError("the response is too long")
        rest = await self._reader.readexactly(size)
        if header[1] == SIGNAL:
            return None
        return Unmarshaller(io.BufferedRWPair(io.BytesIO(header + rest), io.BytesIO())).unmarshall()

    def disconnect(self) -> None:
        self._writer.close()


async def connect_to_user(path: Path, uid: int) -> UserConnection:
    """Connects to the private socket of a user's systemd. Raises EOFError, OSError or ValueError."""
    reader, writer = await asyncio.open_unix_connection(path)
    try:
        credentials = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        _pid, peer_uid, _gid = struct.unpack("iII", credentials)
        if peer_uid != uid:
            raise PermissionError("another user listens on the socket")
        identity = str(os.geteuid()).encode().hex()
        writer.write(f"\0AUTH EXTERNAL {identity}\r\nBEGIN\r\n".encode())
        if not (await reader.readline()).startswith(b"OK "):
            raise PermissionError("systemd refused the connection")
    except BaseException:
        writer.close()
        raise
    return UserConnection(reader, writer)
