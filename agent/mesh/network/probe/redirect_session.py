"""Tracks the method, headers and cookies of an HTTP probe across redirects. Pure.

`http.cookiejar` isn't used: it loads urllib and email, and sends cookies to other ports and hosts of a domain.
"""

import re
from collections.abc import Iterable
from typing import NamedTuple

from agent.protocol.ops.endpoint import PARAMETER_MARK, Endpoint, is_header_value
from agent.protocol.ops.probe_result import Expectation

# The limits per origin and per cookie that RFC 6265 suggests.
COOKIES_MAX = 50
COOKIE_MAX_BYTES = 4096
_DELETED = re.compile(rb"(?i);\s*(max-age\s*=\s*(0+|-\d+)\s*(;|$)|expires\s*=[^;]*[ -](19\d\d|200\d)\s)")
"""The attributes with which servers delete a cookie."""


class Request(NamedTuple):
    method: str
    headers: list[tuple[str, bytes]]
    body: bytes


class RedirectSession:
    """Builds the HTTP request for each URL in a series of redirects, and carries cookies between them."""

    def __init__(self, first: Endpoint, expected: Expectation) -> None:
        self._first = first
        self._expected = expected
        self._method = expected.method
        self._body = expected.body
        self._cookies: dict[tuple[str, str, int], dict[bytes, bytes]] = {}
        """Cookies as `NAME=VALUE`, by origin and name."""

    def build_request(self, endpoint: Endpoint) -> Request:
        expected = self._expected
        omitted = []
        if endpoint.host != self._first.host:
            omitted.append("host")
        if self._method != expected.method:
            omitted.append("content-type")  # A redirect has dropped the body.
        headers = [(name, value.encode()) for name, value in expected.headers if name.lower() not in omitted]

        # A redirect must not leak secrets to another origin.
        if endpoint.origin == self._first.origin:
            headers += [
                (name, value) for name, value in expected.secrets if not name.startswith(PARAMETER_MARK)
            ]
        cookies = self._cookies.get(endpoint.origin)
        if cookies:
            headers.append(("Cookie", _merge_cookies(headers, cookies)))
        return Request(self._method, headers, self._body)

    def record_redirect(self, endpoint: Endpoint, status: int, set_cookies: Iterable[bytes]) -> None:
        """Stores the cookies of a redirect response, and switches to GET where browsers do."""
        if (status == 303 and self._method != "HEAD") or (status in (301, 302) and self._method == "POST"):
            self._method = "GET"
            self._body = b""
        cookies = self._cookies.setdefault(endpoint.origin, {})
        for line in set_cookies:
            cookie = line.partition(b";")[0].strip()
            cookies.pop(_cookie_name(cookie), None)
            is_valid = b"=" in cookie and len(cookie) <= COOKIE_MAX_BYTES and is_header_value(cookie)
            if is_valid and len(cookies) < COOKIES_MAX and not _DELETED.search(line):
                cookies[_cookie_name(cookie)] = cookie


def _cookie_name(cookie: bytes) -> bytes:
    return cookie.partition(b"=")[0].strip()


def _merge_cookies(headers: Iterable[tuple[str, bytes]], server_cookies: dict[bytes, bytes]) -> bytes:
    """Returns a `Cookie` value with the cookies in `headers` and the server's, which win if names are equal."""
    configured: list[bytes] = []
    for name, value in headers:
        if name.lower() == "cookie":
            configured += (cookie.strip() for cookie in value.split(b";"))
    unchanged = [cookie for cookie in configured if cookie and _cookie_name(cookie) not in server_cookies]
    return b"; ".join([*unchanged, *server_cookies.values()])
