"""Tests how the Docker client reads complete, truncated and malformed HTTP responses."""

import asyncio
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from agent.host.services.containers.docker_api import HEAD_MAX_BYTES, DockerApi, EngineRefused
from discovery.errors import Unreachable

OK = b"HTTP/1.1 200 OK\r\n"
SIZED = OK + b"Content-Length: 3\r\n\r\n[1]"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n1\r\n[\r\n2;x=y\r\n1]\r\n0\r\n\r\n"


def get(response: bytes) -> object:
    responses = iter([OK + b"\r\n", response])  # the first request asks for the API version

    async def connect(_: Path) -> tuple[asyncio.StreamReader, Mock]:
        reader = asyncio.StreamReader()
        reader.feed_data(next(responses))
        reader.feed_eof()
        return reader, Mock()

    with patch("asyncio.open_unix_connection", connect):
        return asyncio.run(DockerApi(Path("fake.sock")).get("/containers/json"))


@pytest.mark.parametrize(
    "response", [SIZED, CHUNKED, b"HTTP/1.0 200\n\n[1]", b"HTTP/1.1 100 Continue\r\n\r\n" + SIZED]
)
def test_complete_response_is_decoded(response: bytes) -> None:
    assert get(response) == [1]


@pytest.mark.parametrize("response", [SIZED, CHUNKED])
@pytest.mark.slow_variants
def test_response_truncated_at_any_byte_is_an_error(response: bytes) -> None:
    for length in range(len(response)):
        with pytest.raises(Unreachable, match="closed during the response") as raised:
            get(response[:length])
        assert raised.value.maybe_arrived


@pytest.mark.parametrize(
    "response", [b"SSH-2.0-x\r\n\r\n", OK + b"a: b\r\n" * HEAD_MAX_BYTES], ids=["ssh", "endless"]
)
def test_malformed_head_is_an_error(response: bytes) -> None:
    with pytest.raises(Unreachable, match="does not speak HTTP"):
        get(response)


def test_refusal_of_a_proxy_names_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", "unix:///run/engine-proxy/podman.sock")
    assert "proxy in DOCKER_HOST" in str(EngineRefused("podman", 403, ""))
    assert "DOCKER_HOST" not in str(EngineRefused("podman", 403, "denied by the registry"))
    monkeypatch.delenv("DOCKER_HOST")
    assert "DOCKER_HOST" not in str(EngineRefused("podman", 403, ""))


def test_response_beyond_the_limit_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.host.services.containers.docker_api.BODY_MAX_BYTES", 2)
    with pytest.raises(Unreachable, match="the response is too long"):
        get(SIZED)
