"""Compares `qd images update` with `docker compose pull` and `up -d`, on twins of generated projects."""

import json
import random
from collections.abc import Iterator
from typing import Any

import pytest

from tests.hosts.compose_projects import EDITS, PARTS, Project, generate
from tests.hosts.downloads import compose_program, run
from tests.hosts.image_lab import ImageLab, image_lab
from tests.hosts.nspawn_hosts import NspawnHost
from tests.hosts.operator_machine import Operator
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

LABEL = "com.docker.compose."
CASES = [*((part, None) for part in PARTS), *(("env file", edit) for edit in EDITS)]
"""The part that a project has besides random ones, and the edit that its user hasn't applied."""
Containers = dict[str, dict[str, Any]]


@pytest.fixture(scope="module")
def one_host(operator: Operator) -> Iterator[ImageLab]:
    with image_lab(operator, ("web-1",)) as made:
        operator.make_mesh("web-1")
        yield made


@pytest.fixture(scope="module", params=["2.26", "newest"])
def lab(request: pytest.FixtureRequest, one_host: ImageLab) -> ImageLab:
    """Returns the lab with Debian's Compose, and then with conda-forge's."""
    host = one_host.hosts[0]
    plugin = host.root / "usr/local/lib/docker/cli-plugins/docker-compose"
    plugin.unlink(missing_ok=True)
    if request.param == "newest":
        run("install", "-D", compose_program(">=5"), plugin)
    assert host.output("docker compose version --short").startswith("2.26") == (request.param == "2.26")
    return one_host


def compose(project: Project, arguments: str) -> str:
    return f"cd /srv/{project.name} && docker compose --profile used {arguments}"


def write_files(host: NspawnHost, project: Project) -> None:
    document = {"services": project.services, "networks": project.networks}
    host.write(f"srv/{project.name}/compose.yaml", json.dumps(document))
    host.write(f"srv/{project.name}/app.env", project.env_file)


def stop_services(host: NspawnHost, project: Project) -> None:
    for name in project.stopped:
        host.output(f"docker stop {project.name}-{name}-1")


def inspect(host: NspawnHost, project: Project) -> Containers:
    listed = f"docker ps -aqf label={LABEL}project={project.name}"
    containers = json.loads(host.output(f"docker inspect $({listed})"))
    by_service = {each["Config"]["Labels"][f"{LABEL}service"]: each for each in containers}
    assert len(by_service) == len(containers)
    return by_service


def start(lab: ImageLab, project: Project) -> Containers:
    """Starts a project with the first version of its images, makes its edit, and releases the second version."""
    host = lab.hosts[0]
    for image in project.images:
        lab.registry.release(image, 1)
    write_files(host, project)
    host.output(compose(project, "up -d"))
    stop_services(host, project)
    for name in project.pruned:
        host.output(f"docker rm {project.name}-{name}-1")
    project.edit()
    write_files(host, project)
    for image in project.released:
        lab.registry.release(image, 2)
    return inspect(host, project)


def outcome(project: Project, before: Containers, after: Containers) -> dict[str, object]:
    """Describes what an update has made of each service, in terms that are the same for its twin."""
    names = {each["Id"]: name for name, each in after.items()}
    described: dict[str, object] = {}
    for name, container in after.items():
        labels = container["Config"]["Labels"]
        earlier = before.get(name, {"State": {}, "Mounts": container["Mounts"]})
        mode = container["HostConfig"]["NetworkMode"]
        facts = {
            "runs": container["State"]["Running"],
            "namespace": names.get(mode.removeprefix("container:"), mode.removeprefix(project.name)),
            "kept its volumes": container["Mounts"][0]["Name"] == earlier["Mounts"][0]["Name"],
        }
        if name not in project.stopped:
            facts |= {
                "version": labels["org.opencontainers.image.version"],
                "started again": container["State"]["StartedAt"] != earlier["State"].get("StartedAt"),
                "variables": sorted(container["Config"]["Env"]),
                "networks": sorted(
                    each.removeprefix(project.name) for each in container["NetworkSettings"]["Networks"]
                ),
                "depends on": sorted(labels[f"{LABEL}depends_on"].split(",")),
            }
        described[name] = facts
    return described


def update(lab: ImageLab, project: Project, *options: str) -> str:
    return lab.operator.output(f"qd images update web-1/{project.name} --settle 0 {' '.join(options)} 2>&1")


def assert_held_back(lab: ImageLab, project: Project) -> None:
    host = lab.hosts[0]
    before = start(lab, project)
    list_images = "docker images -a --format '{{.Repository}} {{.ID}}' | sort | grep " + project.name
    images = host.output(list_images)
    assert "its files differ" in update(lab, project, "--yes")
    for name, container in inspect(host, project).items():
        assert container["State"]["StartedAt"] == before.pop(name)["State"]["StartedAt"]
    assert (before, host.output(list_images)) == ({}, images)


def assert_updated_as_by_hand(lab: ImageLab, ours: Project, twin: Project) -> None:
    host = lab.hosts[0]
    before = start(lab, twin)
    host.output(compose(twin, "pull"))
    host.output(f"for attempt in 1 2 3 4 5 6; do {compose(twin, 'up -d')} && exit; sleep 5; done; exit 1")
    stop_services(host, twin)
    expected = outcome(twin, before, inspect(host, twin))

    before = start(lab, ours)
    update(lab, ours, "--yes")
    assert outcome(ours, before, inspect(host, ours)) == expected

    # The next update must find nothing that looks like an edit.
    lab.registry.release(ours.image_of("app"), 3)
    assert f"updates {ours.name}/app" in update(lab, ours, "--dry-run")
    for name in ours.stopped:
        host.output(f"docker start {ours.name}-{name}-1")


@pytest.mark.parametrize(("part", "edit"), CASES)
def test_update_ends_as_by_hand_or_holds_an_edited_project_back(
    lab: ImageLab, rng: random.Random, part: str, edit: str | None
) -> None:
    seed = f"{rng.random()} {part} {edit}"
    parts = {part, *random.Random(seed).sample(PARTS, 2)}
    prefix = f"p{len(lab.registry.requests)}"  # no image of an earlier case has this name
    ours, twin = (generate(prefix + side, parts, edit, random.Random(seed)) for side in ("ours", "twin"))
    print(sorted(parts), ours)
    try:
        # Compose 2.26 never recreates a network.
        is_ignored = edit == "network label" and "2.26" in lab.hosts[0].output("docker compose version")
        if edit is None or is_ignored:
            assert_updated_as_by_hand(lab, ours, twin)
        else:
            assert_held_back(lab, ours)
    finally:
        for project in (ours, twin):
            lab.hosts[0].ssh(f"docker compose -p {project.name} down -v")


@pytest.fixture
def project(lab: ImageLab) -> Iterator[Project]:
    """Returns a project with a step and a namespace client, whose images all have a second version."""
    made = generate(f"p{len(lab.registry.requests)}", {"step", "shared namespace"}, None, random.Random(1))
    made.released = made.images
    yield made
    lab.hosts[0].ssh(f"docker compose -p {made.name} down -v")


def versions(host: NspawnHost, project: Project) -> dict[str, str]:
    """Returns the version of each service that runs."""
    return {
        name: container["Config"]["Labels"]["org.opencontainers.image.version"]
        for name, container in inspect(host, project).items()
        if container["State"]["Running"]
    }


def test_data_outside_the_volumes_holds_the_project_back(lab: ImageLab, project: Project) -> None:
    host = lab.hosts[0]
    start(lab, project)
    shell = f"docker exec -i {project.name}-app-1 sh -c"
    host.output(f"head -c 11M /dev/zero | {shell} 'mkdir -p /var/cache /store; cat >/var/cache/pages.db'")
    for content, reason in (
        ("printf 'SQLite format 3\\0'", "the database file"),
        ("head -c 11M /dev/zero", "such as"),
    ):
        host.output(f"{content} | {shell} 'cat >/store/state'")
        assert f"{reason} /store/state" in update(lab, project, "--yes")
        assert set(versions(host, project).values()) == {"1"}
    host.output(f"{shell} 'rm /store/state'")
    update(lab, project, "--yes")
    assert set(versions(host, project).values()) == {"2"}


@pytest.mark.parametrize(("recovery", "version"), [("resume", "2"), ("rollback", "1")])
def test_project_runs_again_after_the_process_of_its_update_is_killed(
    lab: ImageLab, project: Project, recovery: str, version: str
) -> None:
    host = lab.hosts[0]
    operator = lab.operator
    before = start(lab, project)
    # A frozen main process takes ten seconds to stop. Meanwhile its successor has a temporary name.
    host.output(f"kill -STOP {before['app']['State']['Pid']}")
    operator.begin("images", "update", f"web-1/{project.name}", "--yes", "--settle", "0")
    wait_until(
        lambda: f"_{project.name}-app-1" in host.output("docker ps -a"), "the successor exists", 120, 1
    )
    host.output("kill -KILL $(pgrep -nf '[a]gent.images.update.main switch')")

    def newest_job() -> dict[str, Any]:
        return operator.ask("jobs")[0]

    wait_until(lambda: newest_job()["state"] == "failed", "the job fails", 60, 1)
    assert "to go back" in newest_job()["reason"]
    if recovery == "resume":
        operator.output(f"qd jobs resume {newest_job()['id']} --retry --yes")
        wait_until(lambda: newest_job()["state"] == "done", lambda: str(newest_job()), 120, 1)
    else:
        services = " ".join(f"web-1/{project.name}/{name}" for name in ("db", "app", "client"))
        operator.output(f"qd images rollback {services} --yes --settle 0")
    assert versions(host, project) == dict.fromkeys(("db", "app", "client"), version)
    assert inspect(host, project)["app"]["Mounts"][0]["Name"] == before["app"]["Mounts"][0]["Name"]
