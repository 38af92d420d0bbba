"""The requests of one probe along its redirects: their method, headers and cookies. Pure.

`http.cookiejar` would load urllib and email, and send a cookie to other ports and hosts of its domain.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from agent.core.ops.endpoint import Endpoint, is_header_value
from agent.core.ops.probe_result import Expectation

COOKIES_MAX, COOKIE_MAX_BYTES = 50, 4096
"""Cookies of an origin, and the size of each, as in RFC 6265."""
_DELETED = re.compile(rb"(?i);\s*(max-age\s*=\s*(0+|-\d+)\s*(;|$)|expires\s*=[^;]*[ -](19\d\d|200\d)\s)")
"""The attributes with which servers delete a cookie."""


class Request(NamedTuple):
    method: str
    headers: list[tuple[str, bytes]]
    body: bytes


class Visit:
    def __init__(self, first: Endpoint, expected: Expectation) -> None:
        self._first = first
        self._expected = expected
        self._method, self._body = expected.method, expected.body
        self._cookies: dict[tuple[str, str, int], dict[bytes, bytes]] = {}
        """Cookies as `NAME=VALUE`, by origin and name."""

    def request(self, endpoint: Endpoint) -> Request:
        expected = self._expected
        left_out = ["host"] * (endpoint.host != self._first.host)
        left_out += ["content-type"] * (self._method != expected.method)
        headers = [(name, value.encode()) for name, value in expected.headers if name.lower() not in left_out]
        headers += expected.secrets if endpoint.origin == self._first.origin else ()
        if cookies := self._cookies.get(endpoint.origin):
            given = (
                each.strip()
                for name, value in headers
                if name.lower() == "cookie"
                for each in value.split(b";")
            )
            kept = [each for each in given if each and _name(each) not in cookies]
            headers.append(("Cookie", b"; ".join([*kept, *cookies.values()])))
        return Request(self._method, headers, self._body)

    def redirected(self, endpoint: Endpoint, status: int, set_cookies: Iterable[bytes]) -> None:
        """Takes an answer that leads on. The method changes as in browsers."""
        if (status == 303 and self._method != "HEAD") or (status in (301, 302) and self._method == "POST"):
            self._method, self._body = "GET", b""
        cookies = self._cookies.setdefault(endpoint.origin, {})
        for line in set_cookies:
            cookie = line.partition(b";")[0].strip()
            cookies.pop(_name(cookie), None)
            is_valid = b"=" in cookie and len(cookie) <= COOKIE_MAX_BYTES and is_header_value(cookie)
            if is_valid and len(cookies) < COOKIES_MAX and not _DELETED.search(line):
                cookies[_name(cookie)] = cookie


def _name(cookie: bytes) -> bytes:
    return cookie.partition(b"=")[0].strip()
