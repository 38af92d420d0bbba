"""`qd images` with a real agent."""

import json
import subprocess

import pytest

from tests.agent.images.fake_docker import fake_docker
from tests.needs import need
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

PASSWORD = "correct-horse-battery"


@pytest.fixture
def docker(fleet, tmp_path):
    login = {"username": "ci", "password": PASSWORD}
    (tmp_path / "config.json").write_text(json.dumps({"auths": {"b.example": login}}))
    fleet.env |= {"DOCKER_HOST": f"unix://{tmp_path}/d.sock", "DOCKER_CONFIG": str(tmp_path)}
    with fake_docker(tmp_path / "d.sock") as docker:
        docker.tags = {"a.example/app": 2, "b.example/db": (500, f"no account has {PASSWORD}")}
        docker.run("app-1", "a.example/app", 1)
        docker.run("app-2", "a.example/app", 2)
        docker.run("db", "b.example/db")
        yield docker


def states(fleet, *words):
    return {row["name"]: row["state"] for row in fleet.qd_json("images", *words)}


@pytest.mark.main_path
def test_refresh_finds_pending_images_and_reveals_no_login(fleet, docker):
    fleet.agent("web", "--read-only").start().wait("node.ready")
    assert set(states(fleet).values()) == {"unknown"}
    assert docker.lookups == []

    assert states(fleet, "web", "--refresh") == {"app-1": "pending", "app-2": "current", "db": "unknown"}
    logins = sorted((tag, login is not None) for tag, login in docker.lookups)
    assert logins == [("a.example/app", False), ("b.example/db", True)]
    assert "no account has •••" in fleet.qd("images").stdout
    assert "1 image pending" in fleet.qd("node", "web").stdout


def test_own_setting_starts_the_daily_check_and_refresh_needs_operate(fleet, docker):
    fleet.agent("web", "--check-images", "true", "--max-role", "observe").start().wait("node.ready")
    refused = fleet.qd("images", "web", "--refresh")
    assert refused.returncode != 0
    assert "--refresh" in refused.stderr
    wait_until(lambda: docker.lookups, "the daily check", 60)
    wait_until(lambda: states(fleet)["app-1"] == "pending", "its result")
    assert len(docker.lookups) == 2


def test_update_and_rollback_need_admin(fleet, docker, tmp_path):
    need("ssh-keygen")
    (web,) = fleet.boot("web")
    key = tmp_path / "key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "night", "-f", key], check=True)
    assert fleet.qd("operators", "grant", f"{key}.pub", "--role", "operate").returncode == 0
    as_operator = ("--via", fleet.addr(web), "--operator-key", str(key))
    for command in ("update web", "update web --dry-run", "rollback web/shop/app"):
        refused = fleet.qd("images", *command.split(), "--yes", *as_operator)
        assert refused.returncode == 4
        assert "needs role admin" in refused.stderr
    assert fleet.qd_json("jobs") == []
    assert docker.lookups == []
