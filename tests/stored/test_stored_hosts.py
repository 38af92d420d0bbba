"""Tests that the mesh that each release since 0.7.0 deployed on real hosts opens whole. `record_hosts.py` recorded them.

web-1 has updated the image of a Compose service, and nas is read-only. The key `colleague` and the host web-2 were locked
out as stolen. The agents run in network namespaces, because their homes have the addresses of the recording.
"""

import copy
import json
import shutil
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from agent.secrets.envelope import unseal
from agent.system.home import read_identity
from tests.agent.images.fake_docker import fake_docker
from tests.fleet.namespaces import Host, Lan, lan
from tests.needs import wrong_clock
from tests.stored.record_hosts import (
    ARCHIVE,
    DOCKER_HOST,
    QUESTIONS,
    READ_ONLY_HOST,
    STOLEN_HOST,
    STOLEN_KEY,
    measured,
)
from tests.stored.record_release import SECRET
from tests.stored.releases import is_since, releases_since
from tests.waiting import wait_until
from tui.exit_codes import NOT_AUTHORISED

pytestmark = pytest.mark.fleet


class StoredMesh(NamedTuple):
    version: str
    folder: Path
    answers: dict[str, Any]
    """The answers of that version."""
    machines: dict[str, Host]

    def ask(self, *words: str) -> Any:
        return self.machines["laptop"].asked(*words, "--via", self.machines[DOCKER_HOST].seed)


def restore(network: Lan, home: Path, **env: str) -> Host:
    host = network.host(**env)
    shutil.rmtree(host.fleet.home)
    shutil.copytree(home, host.fleet.home)
    return host


@pytest.fixture(scope="module", params=releases_since("0.7.0"))
def mesh(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[StoredMesh]:
    """Runs the stored agents. Their history expires, so the clock is set to ten minutes after the recording."""
    base = tmp_path_factory.mktemp("stored")
    with tarfile.open(Path(__file__).parent / request.param / ARCHIVE) as archive:
        archive.extractall(base)
    folder = base / "hosts"
    answers = json.loads((folder / "answers.json").read_text())
    clock = wrong_clock(f"{answers['secrets'][0]['at_ms'] / 1000 + 600 - time.time():+.0f}")

    with lan(base) as network, fake_docker(base / "docker.sock") as docker:
        docker.containers = {each["Id"]: each for each in answers["docker container"]}
        docker.images = {each["Id"]: each for each in answers["docker image"]}
        web = restore(network, folder / DOCKER_HOST, DOCKER_HOST=f"unix://{docker.socket}", **clock)
        machines = {DOCKER_HOST: web}
        for name in (READ_ONLY_HOST, STOLEN_HOST, "laptop"):
            machines[name] = restore(network, folder / name, **clock)

        web.agent(DOCKER_HOST, mesh="lab").start().wait("node.ready")
        for name, flags in ((STOLEN_HOST, []), (READ_ONLY_HOST, ["--read-only"])):
            machines[name].agent(name, *flags, join=web, mesh="lab").start().wait("node.ready")
        stored = StoredMesh(request.param, folder, answers, machines)
        wait_until(lambda: len(stored.ask("nodes")) > 1, "the hosts see each other")
        yield stored


def columns(rows: list[dict[str, Any]], *keys: str) -> list[list[Any]]:
    return sorted([row[key] for key in keys] for row in rows)


def test_hosts_keep_their_ids_and_the_read_only_one_runs_no_command(mesh: StoredMesh) -> None:
    keys = ("name", "id", "read_only")
    assert columns(mesh.ask("nodes"), *keys) == columns(mesh.answers["nodes"], *keys)
    via = ("--via", mesh.machines[DOCKER_HOST].seed)
    refused = mesh.machines["laptop"].qd("run", READ_ONLY_HOST, *via, "--", "true")
    assert refused.returncode != 0
    assert "read-only" in refused.stdout + refused.stderr


def test_stolen_key_and_host_stay_locked_out(mesh: StoredMesh) -> None:
    keys = ("fingerprint", "role", "revoked")
    now = columns(mesh.ask("operators"), *keys)
    before = columns(copy.deepcopy(mesh.answers["operators"]), *keys)
    for (_, _, revoked), (_, _, revoked_before) in zip(now, before, strict=True):
        # A revocation without a cutoff of its own counts from its signing, and no longer from its commit.
        if revoked and revoked_before and revoked["upto"] != revoked_before["upto"]:
            assert revoked["at_ms"] == revoked.pop("upto")[0] <= revoked_before.pop("upto")[0]
    assert now == before
    via = ("--via", mesh.machines[DOCKER_HOST].seed)
    stolen_key = ("--operator-key", str(mesh.folder / STOLEN_KEY))
    for machine, words in (("laptop", stolen_key), (STOLEN_HOST, ())):
        done = mesh.machines[machine].qd("cordon", DOCKER_HOST, "--yes", *via, *words)
        assert done.returncode == NOT_AUTHORISED, done.stderr


def test_secret_is_only_on_the_hosts_that_may_hold_it(mesh: StoredMesh) -> None:
    assert columns(mesh.ask("secrets"), "name", "by") == columns(mesh.answers["secrets"], "name", "by")
    holders = [DOCKER_HOST] if is_since(mesh.version, "0.8.0") else [DOCKER_HOST, READ_ONLY_HOST]
    for name in (DOCKER_HOST, READ_ONLY_HOST, STOLEN_HOST):
        state = mesh.machines[name].fleet.home / "state/lab" / name
        node_key = read_identity(state / "identity_ed25519", "node key")
        values = [unseal(file.read_bytes(), node_key) for file in state.glob("secrets/*")]
        assert values == ([SECRET.encode()] if name in holders else [])


def test_history_of_a_service_has_its_samples(mesh: StoredMesh) -> None:
    stored = measured(mesh.answers["history"])
    current = measured(mesh.ask(*QUESTIONS["history"]))
    assert stored
    assert columns(current, "at_ms", "mem_most_bytes") == columns(stored, "at_ms", "mem_most_bytes")


def test_image_update_is_listed_with_the_previous_version(mesh: StoredMesh) -> None:
    jobs, recorded = mesh.ask("jobs"), mesh.answers["jobs"]
    assert columns(jobs, "id", "op", "state") == columns(recorded, "id", "op", "state")
    for job, old_job in zip(jobs, recorded, strict=True):
        for host, old_host in zip(job["hosts"], old_job["hosts"], strict=True):
            assert {key: host[key] for key in old_host} == old_host
    keys = ("name", "version", "previous", "checked_at_ms")
    assert columns(mesh.ask("images"), *keys) == columns(mesh.answers["images"], *keys)
