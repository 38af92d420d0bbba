"""`qd images` with real Docker and Podman, against a real registry."""

import json
from collections.abc import Iterator

import pytest

from tests.hosts.image_lab import DOCKER, ImageLab, image_lab, start_quadlet
from tests.hosts.image_registry import LOGIN, PASSWORD, PRIVATE, PUBLIC
from tests.hosts.nspawn_hosts import USER
from tests.hosts.operator_machine import Operator
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

ENGINES = ("docker", "podman")
COMPOSE = "docker compose -f /srv/shop/compose.yaml"
HELPER = f"""#!/bin/sh
id -un >>/tmp/helper-users
echo '{json.dumps({"Username": LOGIN, "Secret": PASSWORD})}'
"""


@pytest.fixture(scope="module")
def lab(operator: Operator) -> Iterator[ImageLab]:
    with image_lab(operator, ("web-1",)) as lab:
        operator.make_mesh("web-1")
        yield lab


def start(lab: ImageLab, name: str, image: str, engines: tuple[str, ...] = ENGINES) -> None:
    """Starts the containers `docker-NAME` and `podman-NAME`."""
    for engine in engines:
        lab.hosts[0].output(f"{engine} run -d --network none --name {engine}-{name} {image}")


def remove(lab: ImageLab, name: str) -> None:
    lab.hosts[0].output(f"docker rm -f docker-{name}; podman rm -f podman-{name}")


def results(lab: ImageLab, *words: str) -> dict[str, str]:
    """Returns each container's state, followed by the reason if there is one."""
    rows = lab.operator.ask("images", *words)
    return {row["name"]: ": ".join(filter(None, (row["state"], row["reason"]))) for row in rows}


def of_both(found: dict[str, str], name: str) -> set[str]:
    return {found[f"{engine}-{name}"] for engine in ENGINES}


def tag_requests(lab: ImageLab) -> list[str]:
    """Returns the repository of each request for a tag."""
    return sorted(each.path.split("/")[2] for each in lab.registry.requests if each.path.endswith("/latest"))


def test_no_registry_is_contacted_without_opting_in(lab: ImageLab) -> None:
    host = lab.hosts[0]
    digest = lab.registry.release("blog", 1)
    start_quadlet(host, "blog", f"{PUBLIC}/blog:latest", "AutoUpdate=registry")
    start(lab, "blog", f"{PUBLIC}/blog", ("podman",))
    start(lab, "app", f"{PUBLIC}/app:latest", ("docker",))
    start(lab, "pinned", f"{PUBLIC}/blog@{digest}")
    for engine in ENGINES:
        host.output(f"{engine} commit --pause=false {engine}-pinned mine")
    start(lab, "mine", "mine")
    lab.registry.requests.clear()

    found = results(lab)
    assert of_both(found, "pinned") == {"pinned"}
    assert of_both(found, "mine") == {"local"}
    assert found["shop-app-1"] == found["blog"] == "unknown: not checked; use --refresh, or set check_images"
    assert lab.registry.requests == []


def test_daily_check_requests_each_tag_once_and_no_layer(lab: ImageLab) -> None:
    lab.operator.apply("[[host]]\ncheck_images = true\n")
    wait_until(lambda: results(lab)["shop-app-1"] == "current", lambda: str(results(lab)), 120, 3)
    assert set(results(lab).values()) == {"current", "pinned", "local"}
    assert tag_requests(lab) == ["app", "blog", "db"]
    assert not [each for each in lab.registry.requests if "/blobs/" in each.path]
    remove(lab, "pinned")
    remove(lab, "mine")


def test_moved_tag_is_pending_until_the_container_is_recreated(lab: ImageLab) -> None:
    host = lab.hosts[0]
    lab.registry.release("app", 2)
    lab.registry.release("blog", 2)
    expected = dict.fromkeys(("shop-app-1", "docker-app", "blog", "podman-blog"), "pending")
    expected["shop-db-1"] = "current"
    assert results(lab, "--refresh") == expected
    assert "4 images pending" in lab.operator.output("qd node web-1")
    assert "image" not in lab.operator.qd("status").stdout

    host.output(f"{COMPOSE} pull -q app; podman pull -q {PUBLIC}/blog")
    assert results(lab) == expected
    host.output(f"{COMPOSE} up -d; systemctl restart blog")
    lab.registry.requests.clear()
    host.output("systemctl restart quarterdeck")
    wait_until(lambda: lab.operator.sees("web-1"), "the agent is back", 60)
    assert results(lab) == expected | {"shop-app-1": "current", "blog": "current"}
    assert lab.registry.requests == []


def test_image_newer_than_the_check_is_not_pending(lab: ImageLab) -> None:
    lab.registry.release("app", 3)
    lab.hosts[0].output(f"{COMPOSE} up -d --pull always app")
    assert results(lab)["shop-app-1"] == "unknown: its image has changed since the last check"


def test_release_for_another_architecture_needs_no_recreation(lab: ImageLab) -> None:
    lab.registry.release("app", 3, arm=2)
    lab.registry.release("blog", 2, arm=2)
    found = results(lab, "--refresh")
    assert (found["shop-app-1"], found["blog"]) == ("pending", "current")
    lab.hosts[0].output(f"docker pull -q {PUBLIC}/app")  # adds a second digest to the running image
    assert results(lab)["shop-app-1"] == "current"


def test_tag_without_an_index_is_followed_until_it_is_deleted(lab: ImageLab) -> None:
    lab.registry.release("single", 1, arm=None)
    start(lab, "single", f"{PUBLIC}/single")
    assert of_both(results(lab, "--refresh"), "single") == {"current"}
    digest = lab.registry.release("single", 2, arm=None)
    assert of_both(results(lab, "--refresh"), "single") == {"pending"}
    assert "qd-check" not in lab.hosts[0].output("podman images")
    lab.registry.delete("single", digest)
    assert of_both(results(lab, "--refresh"), "single") == {f"unknown: tag not found at {PUBLIC}"}
    remove(lab, "single")


def test_login_goes_only_to_its_registry(lab: ImageLab) -> None:
    host = lab.hosts[0]
    lab.registry.release("vault", 1, arm=None)
    host.output(
        f"podman login -u {LOGIN} -p {PASSWORD} {PRIVATE}; docker login -u {LOGIN} -p {PASSWORD} {PRIVATE}"
    )
    start(lab, "vault", f"{PRIVATE}/vault")
    host.output(f"podman logout {PRIVATE}")
    assert results(lab, "--refresh")["docker-vault"] == "current"
    host.output(f"docker logout {PRIVATE}; podman login -u {LOGIN} -p {PASSWORD} {PRIVATE}")
    found = results(lab, "--refresh")
    assert found["podman-vault"] == "current"
    assert found["docker-vault"].startswith(f"unknown: access denied by {PRIVATE}")
    assert {each.registry for each in lab.registry.requests if each.has_login} == {PRIVATE}
    host.output(f"podman logout {PRIVATE}")
    assert f"`podman login {PRIVATE}`" in results(lab, "--refresh")["podman-vault"]
    remove(lab, "vault")


def test_credential_helper_of_the_compose_owner_runs_as_that_user(lab: ImageLab) -> None:
    host = lab.hosts[0]
    project = {"services": {"web": {"image": f"{PRIVATE}/vault", "network_mode": "none"}}}
    host.write(f"home/{USER}/wiki/compose.yaml", json.dumps(project))
    host.write(f"home/{USER}/.docker/config.json", json.dumps({"credHelpers": {PRIVATE: "lab"}}))
    host.write(f"home/{USER}/bin/docker-credential-lab", HELPER)
    host.output(f"cd ~{USER}/wiki; docker compose up -d; chmod +x ../bin/*; chown -R {USER}: ..")
    assert results(lab, "--refresh")["wiki-web-1"] == "current"
    assert host.output("cat /tmp/helper-users").split() == [USER]
    assert PASSWORD not in host.output("journalctl -u quarterdeck")
    assert host.ssh(f"grep -rl {PASSWORD} /var/lib/quarterdeck").returncode == 1


def test_registry_that_is_down_is_unknown(lab: ImageLab) -> None:
    lab.registry.stop_listening(PUBLIC)
    found = results(lab, "--refresh")
    lab.registry.listen(PUBLIC)
    assert found.pop("wiki-web-1") == "current"
    assert set(found.values()) == {f"unknown: connection refused by {PUBLIC}"}


@pytest.mark.parametrize("idle_engine", ENGINES)
@pytest.mark.parametrize(("fault", "reason"), [("429", "too many requests"), ("hang", "no response")])
def test_overloaded_registry_is_asked_for_only_one_tag(lab: ImageLab, idle_engine, fault, reason) -> None:
    host = lab.hosts[0]
    start(lab, "db", f"{PUBLIC}/db")
    socket = "/run/docker.sock" if idle_engine == "docker" else "/run/podman/podman.sock"
    host.output(f"mv {socket} {socket}.hidden")
    lab.registry.requests.clear()
    lab.registry.fault = fault
    found = results(lab, "--refresh")
    lab.registry.fault = None
    host.output(f"mv {socket}.hidden {socket}")
    remove(lab, "db")

    assert found.pop("wiki-web-1", "current") == "current"
    assert all(result.startswith("unknown") and reason in result for result in found.values()), found
    assert len(set(tag_requests(lab)) - {"vault"}) == 1


def test_image_that_the_containerd_store_has_dropped_stays_pending(lab: ImageLab) -> None:
    host = lab.hosts[0]
    settings = {**DOCKER, "storage-driver": "native", "features": {"containerd-snapshotter": True}}
    host.write("etc/docker/daemon.json", json.dumps(settings))
    host.output("docker rm -f $(docker ps -aq); systemctl restart docker")
    start(lab, "app", f"{PUBLIC}/app", ("docker",))
    assert results(lab, "--refresh")["docker-app"] == "current"
    lab.registry.release("app", 4)
    host.output(f"docker pull -q {PUBLIC}/app")
    assert results(lab, "--refresh")["docker-app"] == "pending"


def test_read_only_host_checks_once_it_may_open_the_socket(lab: ImageLab) -> None:
    lab.operator.output("qd deploy root@web-1 --read-only --yes")
    assert "usermod -aG docker quarterdeck" in lab.operator.qd("images", "--refresh").stderr
    lab.hosts[0].output("usermod -aG docker quarterdeck; systemctl restart quarterdeck")
    wait_until(lambda: lab.operator.sees("web-1"), "the agent is back", 60)
    start(lab, "db", f"{PUBLIC}/db", ("docker",))
    lab.registry.release("db", 2)
    assert results(lab, "--refresh")["docker-db"] == "pending"


def test_agent_of_a_user_checks_rootless_containers(lab: ImageLab) -> None:
    host = lab.hosts[0]
    # The test hosts lack `newuidmap`, which Podman needs only for a range of user ids.
    host.output(f"sed -i /^{USER}:/d /etc/subuid /etc/subgid; loginctl enable-linger {USER}")
    host.output(f"rm -rf ~/.docker; podman login -u {LOGIN} -p {PASSWORD} {PRIVATE}", USER)
    host.output(f"podman run -d --network none --name notes {PRIVATE}/blog", USER)
    host.output("systemctl --user start podman.socket", USER)
    lab.registry.release("blog", 3)
    lab.operator.output("qd undeploy root@web-1 --yes")
    lab.operator.output(f"qd deploy {USER}@web-1 --mesh home --yes")
    assert results(lab, "--refresh", "--mesh", "home")["notes"] == "pending"
