"""Tests of the projects and start orders that are read from container labels."""

from pathlib import Path

import pytest

from agent.host.services.containers.compose import PREFIX, project_of, start_orders
from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.docker_api import DockerApi


def container(name: str, labels: dict[str, str] | None, **details: object) -> Container:
    return Container(DockerApi(Path("unused.sock")), name, name, {"Config": {"Labels": labels}, **details})


def compose(service: str, project: str = "shop", **more: str) -> dict[str, str]:
    return {PREFIX + key: value for key, value in {"project": project, "service": service, **more}.items()}


@pytest.mark.parametrize(
    ("labels", "project"),
    [
        (None, None),
        (compose("db", version="2.40", oneoff="False"), "shop"),
        ({"io.podman.compose.project": "blog"}, "blog"),
        pytest.param(compose("db", version="2.40"), None, id="inherited from an image"),
    ],
)
def test_project_comes_from_labels(labels: dict[str, str] | None, project: str | None) -> None:
    assert project_of(container("db", labels)) == project


def test_containers_start_after_their_dependencies_in_the_same_project() -> None:
    containers = [
        container("proxy", compose("proxy"), HostConfig={"NetworkMode": "container:app"}),
        container("app", compose("app", depends_on="db:service_healthy:false,gone:service_started:false")),
        container("worker", compose("worker"), Dependencies=["db"]),
        container("db", compose("db")),
        container("migration", compose("app", oneoff="True")),
        container("blog", compose("app", "blog", depends_on="db")),
        container("plain", {}),
    ]
    assert start_orders(containers) == {"db": 0, "app": 1, "worker": 1, "proxy": 2, "blog": 0}


def test_containers_in_a_dependency_cycle_start_together() -> None:
    containers = [container("a", compose("a", depends_on="b")), container("b", compose("b", depends_on="a"))]
    assert start_orders(containers) == {"a": 0, "b": 0}
