"""Tests which containers are checked, and how the errors of a registry are reported."""

import asyncio

import pytest
from msgspec.structs import replace

from agent.host.services.containers.docker_api import DockerApi
from agent.images.check import check_tags
from agent.images.running import running_images
from agent.images.tag_checks import CheckRequest
from tests.agent.images.fake_docker import digest_of, fake_docker

pytestmark = pytest.mark.real_time


@pytest.fixture
def docker(tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    with fake_docker(tmp_path / "d.sock") as docker:
        yield docker


def list_running(docker):
    return asyncio.run(running_images(DockerApi(docker.socket)))


def test_pinned_local_and_stopped_containers_cause_no_request(docker):
    docker.run("stopped", "app", status="exited")
    docker.run("by-digest", f"app:1@{digest_of(1)}")
    docker.run("by-id", digest_of(1))
    docker.run("named-local", "localhost/app")
    docker.images["id-2"] = {"RepoDigests": []}
    docker.run("built", "registry.example/app", 2)
    docker.run("composed", "shop-app", 3)
    docker.images["id-3"]["Config"] = {"Labels": {"com.docker.compose.project": "shop"}}
    running = list_running(docker)
    assert [image.origin for image in running] == ["pinned", "pinned", "local", "local", "local"]
    assert check_tags(CheckRequest(running)) == {}
    assert docker.lookups == []


@pytest.mark.parametrize(
    ("status", "message", "reason", "stops"),
    [
        (429, "", "too many requests", True),
        (500, "toomanyrequests: You have reached your pull rate limit", "too many requests", True),
        (500, "error parsing HTTP 429 response body", "too many requests", True),
        (500, "dial tcp: i/o timeout", "no response", True),
        (404, "manifest unknown: app:429", "tag not found", False),
        (403, "denied: requested access to the resource is denied", "`docker login a.example`", False),
        (500, "pull access denied for a.example/app, repository does not exist", "access denied by", False),
        (500, "error from registry: denied", "access denied by", False),
        (500, "x509:\ncertificate has expired \udce9", "x509: certificate has expired \\xe9", False),
        (200, "", "no digest", False),
    ],
)
def test_error_is_explained_and_an_overload_stops_only_its_registry(docker, status, message, reason, stops):
    docker.tags = {"a.example/app": (status, message), "a.example/db": 1, "b.example/db": 1}
    for number, tag in enumerate(docker.tags):
        docker.run(str(number), tag)
    failed, same_registry, other_registry = check_tags(CheckRequest(list_running(docker))).values()
    assert reason in failed.error
    assert (same_registry.digest is None) is stops
    assert other_registry.digest == digest_of(1)
    assert len(docker.lookups) == (2 if stops else 3)


def test_broken_login_file_is_named_only_if_access_is_denied(docker, tmp_path):
    (tmp_path / "config.json").write_text("{")
    docker.tags = {"public": 1, "private": (401, "")}
    for tag in docker.tags:
        docker.run(tag, tag)
    public, private = check_tags(CheckRequest(list_running(docker))).values()
    assert public.error is None
    assert "config.json is not a valid login file" in private.error


def test_read_only_host_creates_no_manifest_list_in_podman(docker):
    docker.run("app", "a.example/app")
    (image,) = list_running(docker)
    (check,) = check_tags(CheckRequest([replace(image, is_podman=True)], may_change_engine=False)).values()
    assert check.digest is None and "read-only host" in check.error
