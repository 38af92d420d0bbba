"""Records a mesh that a released `qd deploy` installed on real hosts. `test_stored_hosts.py` describes it.

    python -m tests.stored.record_hosts 0.8.0

Writes `hosts.tar.xz` into the folder of that version. It needs what the tests in `tests/hosts` need.
"""

import json
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.hosts.downloads import run
from tests.hosts.image_lab import ImageLab, image_lab
from tests.hosts.nspawn_hosts import HostNetwork
from tests.hosts.operator_machine import Operator
from tests.stored.record_release import SECRET, pack
from tests.waiting import wait_until

HERE = Path(__file__).parent
ARCHIVE = "hosts.tar.xz"
DOCKER_HOST = "web-1"
READ_ONLY_HOST = "nas"
STOLEN_HOST = "web-2"
STOLEN_KEY = "colleague"
QUESTIONS = {
    "nodes": ("nodes",),
    "operators": ("operators",),
    "secrets": ("secrets",),
    "jobs": ("jobs",),
    "images": ("images",),
    "history": ("history", f"{DOCKER_HOST}/shop-db-1"),
}
"""Commands whose answers are stored in `answers.json`."""


def fill_mesh(lab: ImageLab) -> dict[str, Any]:
    """Deploys the hosts, updates an image and locks out a key and a host. Returns the answers to QUESTIONS, and
    Docker's containers and images."""
    operator = lab.operator
    operator.network.up(STOLEN_HOST, READ_ONLY_HOST)
    operator.make_mesh(DOCKER_HOST, STOLEN_HOST)
    operator.output(f"qd deploy root@{READ_ONLY_HOST} --read-only")

    lab.registry.release("app", 2)
    operator.output(f"qd images update {DOCKER_HOST}/shop --yes --settle 6s")

    operator.output(f"ssh-keygen -q -t ed25519 -N '' -C {STOLEN_KEY} -f {STOLEN_KEY}")
    operator.output(f"qd operators grant {STOLEN_KEY}.pub --role admin --yes")
    operator.output(f"qd operators revoke {STOLEN_KEY} --stolen --yes")
    operator.network[STOLEN_HOST].output("systemctl stop quarterdeck")
    operator.output(f"qd forget {STOLEN_HOST} --stolen --yes")
    operator.output(f"printf %s '{SECRET}' | qd secrets set db")

    wait_until(lambda: measured(operator.ask(*QUESTIONS["history"])), "the service has a history", 300, 5)
    answers = {name: operator.ask(*words) for name, words in QUESTIONS.items()}
    for kind in ("container", "image"):
        answers[f"docker {kind}"] = json.loads(lab.hosts[0].output(f"docker inspect $(docker {kind} ls -q)"))
    return answers


def measured(history: dict[str, Any]) -> list[dict[str, Any]]:
    return [sample for sample in history["samples"] if sample["mem_bytes"] is not None]


def copy_homes(operator: Operator, folder: Path) -> None:
    """Stops the agents, and copies the folder of each machine in the layout of `QD_HOME`."""
    for name in (DOCKER_HOST, READ_ONLY_HOST, STOLEN_HOST):
        host = operator.network[name]
        host.output("systemctl stop quarterdeck")
        run("cp", "-a", host.root / "var/lib/quarterdeck", folder / name)
    (folder / "laptop").mkdir(mode=0o700)
    run("cp", "-a", operator.home / ".config/quarterdeck", folder / "laptop/config")
    run("cp", "-a", operator.home / STOLEN_KEY, operator.home / f"{STOLEN_KEY}.pub", folder)


def main(version: str) -> None:
    with tempfile.TemporaryDirectory(prefix="qd-") as temporary, HostNetwork(Path(temporary)) as network:
        folder = Path(temporary, "hosts")
        folder.mkdir()
        operator = Operator(network, Path(temporary))
        with operator.using_release(version), image_lab(operator, (DOCKER_HOST,)) as lab:
            (folder / "answers.json").write_text(json.dumps(fill_mesh(lab), indent=1))
            copy_homes(operator, folder)
        pack(folder, HERE / version / ARCHIVE)


if __name__ == "__main__":
    main(sys.argv[1])
