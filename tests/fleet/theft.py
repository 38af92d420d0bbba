"""Assertions and interruptions that the tests of `--stolen` share."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import psutil

from agent.mesh.admission.keyring import KeyFile
from agent.system.runtime.event_log import wall_ms
from tests.fleet.harness import Agent
from tests.fleet.machines import MESH, Machine, role_at, wait_for_members
from tests.waiting import wait_until

PAUSING_QD = """
import logging, os, signal, sys
from tui.cli import main

class Pause(logging.Handler):
    def emit(self, record):
        if record.getMessage().startswith(sys.argv[1]):
            logging.root.removeHandler(self)
            os.kill(os.getpid(), signal.SIGSTOP)

logging.root.addHandler(Pause())
logging.root.setLevel(logging.DEBUG)
sys.exit(main(sys.argv[2:]))
"""


@contextmanager
def paused_after(step: str, machine: Machine, *words: str) -> Iterator[subprocess.Popen[str]]:
    """Runs a command with `--stolen` until it logs a line that begins with `step`. The process continues on SIGCONT, and
    is killed at the end."""
    argv = [sys.executable, "-c", PAUSING_QD, step, *machine.argv(*words)[1:], "--stolen", "--yes", "--json"]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        argv, env=machine.env, stdin=subprocess.DEVNULL, stdout=pipe, stderr=pipe, text=True
    ) as process:

        def is_paused() -> bool:
            assert process.poll() is None, f"qd ended before {step}: {process.communicate()}"
            return psutil.Process(process.pid).status() == psutil.STATUS_STOPPED

        try:
            wait_until(is_paused, f"qd reaches {step}")
            yield process
        finally:
            process.kill()


def mesh_keys(machine: Machine, mesh: str = MESH) -> set[bytes]:
    """Returns the mesh keys that a machine has stored and that haven't retired."""
    return set(KeyFile(machine.files.mesh_key_file(mesh), mesh).read(wall_ms()).ring.secrets())


def accepted_logins(thief: Machine, host: Agent) -> set[str]:
    """Tries each kind of login with the thief's keys, and returns the kinds that the host accepts."""
    files = thief.files
    logins = [
        ("op", files.operator_key_file),
        ("home", files.client_key_file),
        ("mesh", files.mesh_identity_file(host.mesh)),
    ]
    logins += [("member", key) for key in files.state.glob(f"{host.mesh}/*/identity_ed25519")]
    return {user for user, key in logins if role_at(host, key, user)}


def assert_locked_out(thieves: list[Machine], hosts: list[Agent]) -> None:
    """Asserts that the hosts form a mesh of their own, in which the thieves have no key and no login."""
    wait_for_members(*hosts)
    for host in hosts:
        assert isinstance(host.fleet, Machine)
        for thief in thieves:
            assert mesh_keys(thief, host.mesh).isdisjoint(mesh_keys(host.fleet, host.mesh)), thief.name
            assert accepted_logins(thief, host) == set(), (thief.name, host.name)


def assert_new_secret_stays_with(
    desk: Machine, hosts: list[Machine], thieves: list[Machine], name: str
) -> None:
    value = f"value-of-{name}"
    desk.set_secret(name, value)
    wait_until(lambda: all(host.has_secret(value) for host in hosts), f"the hosts have the secret {name}")
    assert [thief.name for thief in thieves if thief.has_secret(value)] == []
