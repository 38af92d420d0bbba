"""Pid files of Proxmox VMs, with real processes."""

import os
import time

import pytest

from agent.host.services.guests.proxmox import Proxmox, vm_processes
from agent.host.services.process_table import read_text
from tests.agent.host.services.guests.proxmox.fake_node import FakeNode, Kernel
from tests.waiting import wait_until

pytestmark = pytest.mark.real_time


@pytest.fixture
def node(tmp_path):
    node = FakeNode(tmp_path, Kernel())
    node.start(node.create(100, "web"))
    wait_until(lambda: find(node, "100").is_identified, "the process has its command line")
    yield node
    node.kernel.close()


def find(node, guest_id):
    return vm_processes.find_vm_process(
        node.root, guest_id, time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    )


def test_killed_vm_is_down_before_it_is_reaped(node):
    process = find(node, "100")
    node.kernel.processes["100"].kill()
    wait_until(lambda: not process.is_alive(), "the process is a zombie")
    assert find(node, "100") is None


def test_pid_that_another_vm_or_a_younger_program_has_reused_is_not_the_vm(node):
    node.write("run/qemu-server/101.pid", f"{find(node, '100').pid}\n")
    node.write("run/qemu-server/102.pid", f"{os.getpid()}\n")
    os.utime(node.root / "run/qemu-server/102.pid", (1, 1))
    node.write("run/qemu-server/103.pid", "")
    assert [find(node, guest_id) for guest_id in ("101", "102", "103", "104")] == [None] * 4


def test_unreadable_pid_file_is_replaced_by_the_control_group_or_is_an_error(node, monkeypatch):
    def read_without_root(path):
        if path.endswith(".pid"):
            raise PermissionError
        return read_text(path)

    process = find(node, "100")
    monkeypatch.setattr(vm_processes, "read_text", read_without_root)
    with pytest.raises(PermissionError):
        find(node, "100")
    node.write("sys/fs/cgroup/qemu.slice/100.scope/cgroup.procs", f"{os.getpid()}\n{process.pid}\n")
    assert (find(node, "100"), find(node, "101")) == (process, None)


@pytest.mark.parametrize(("sample_age_s", "state"), [(0, "stopped"), (86_400, "running")])
def test_only_a_newer_sample_overrules_a_process_that_names_no_vm(node, sample_age_s, state):
    node.write("run/qemu-server/100.pid", f"{os.getpid()}\n")
    node.write("etc/pve/.rrd", f"pve2.3-vm/100:0:web:stopped:0:{time.time() - sample_age_s}:2:U:1:U:1:0\n")
    assert [guest.state for guest in Proxmox(node.root).read()] == [state]
