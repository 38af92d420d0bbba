"""Tests that each registry gets its own login, and no other."""

import base64
import json
import os

import pytest

from agent.images.logins import HUB_SERVER, Login, LoginUnreadable, find_login
from agent.images.running import RunningImage

KEYS = (HUB_SERVER, "a.example", "a.example/team", "https://b.example:5000/v2/", "")
AUTHS = {"auths": {key: {"auth": base64.b64encode(f"ci:for {key}".encode()).decode()} for key in KEYS}}


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    return tmp_path / "config.json"


def login_for(image: str) -> Login | None:
    return find_login([RunningImage(socket="", is_podman=False, name="app", image=image, image_id="1")])


def use_helper(config, script: str) -> None:
    config.write_text('{"credsStore": "missing", "credHelpers": {"a.example": "test"}}')
    helper = config.with_name("docker-credential-test")
    helper.write_text(f"#!/bin/sh\n{script}")
    helper.chmod(0o755)


@pytest.mark.parametrize(
    ("image", "key"),
    [
        ("postgres", HUB_SERVER),
        ("a.example/team/app", "a.example/team"),
        ("a.example/teams/app", "a.example"),
        ("b.example:5000/app", "https://b.example:5000/v2/"),
        ("b.example/app", None),
        ("a.example:5000/app", None),
        ("a.example.test/app", None),
        ("c.example/a.example/app", None),
    ],
)
def test_login_is_that_of_the_most_specific_key(config, image, key):
    config.write_text(json.dumps(AUTHS))
    assert login_for(image) == (key and Login("ci", f"for {key}"))


def test_file_from_windows_is_read_if_it_is_utf8(config):
    config.write_text(json.dumps(AUTHS, indent=2), "utf-8-sig", newline="\r\n")
    assert login_for("a.example/app") == Login("ci", "for a.example")
    config.write_text(json.dumps(AUTHS), "utf-16")
    with pytest.raises(LoginUnreadable, match="not UTF-8"):
        login_for("a.example/app")


@pytest.mark.parametrize("text", ["{", '{"auths": {"a.example": {"auth": "x"}}}', '{"credsStore": "../x"}'])
def test_invalid_file_is_named(config, text):
    config.write_text(text)
    with pytest.raises(LoginUnreadable, match="not a valid login file"):
        login_for("a.example/app")


def test_file_of_another_user_is_not_used(config, monkeypatch):
    config.write_text(json.dumps(AUTHS))
    if os.geteuid() == 0:
        os.chown(config, 12345, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: 12345)
    with pytest.raises(LoginUnreadable, match="belongs to another user"):
        login_for("a.example/app")


def test_fifo_does_not_block(config):
    os.mkfifo(config)
    with pytest.raises(LoginUnreadable, match="not a regular file"):
        login_for("app")


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("""printf '{"Username": "ci", "Secret": "%s"}' $(cat)""", Login("ci", "a.example")),
        ("""echo '{"Username": "<token>", "Secret": "t"}'""", Login("", "", "t")),
        ("echo credentials not found in native keychain; exit 1", None),
    ],
)
def test_helper_of_the_registry_is_asked(config, script, expected):
    use_helper(config, script)
    assert login_for("a.example/app") == expected


@pytest.mark.real_time
@pytest.mark.parametrize("script", ["echo hunter2", "echo hunter2; exit 1"])
def test_output_of_a_failed_helper_is_not_quoted(config, script):
    use_helper(config, script)
    with pytest.raises(LoginUnreadable, match="docker-credential-test") as raised:
        login_for("a.example/app")
    assert "hunter2" not in str(raised.value)
