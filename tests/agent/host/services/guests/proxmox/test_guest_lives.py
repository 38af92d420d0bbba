"""Seeded random lives of Proxmox guests: only a crash with autostart and a failed backup alert, each once."""

import random
import re

import pytest

from tests.agent.host.services.guests.proxmox.fake_node import NODE

STEPS = 40


class Lives:
    """Plays operations in Proxmox's order of steps. The agent should report `crashes`, `down` and `unsaved`."""

    def __init__(self, host, seed):
        self.host = host
        self.node = host.node
        self.random = random.Random(seed)
        self.node.release = self.random.choice([8, 9])
        self.node.join_cluster()
        self.guests = [host.add(100), host.add(101, "lxc"), host.add(102), host.add(103, "lxc", onboot=0)]
        self.crashes = []
        self.down = set()
        self.unsaved = set()
        """Ids of this host's guests whose last finished backup has failed."""
        self.history = []

    def step(self):
        guest = self.random.choice(self.guests)
        if guest.node != NODE:
            actions = [self.migrate_back]
        elif guest.status == "stopped":
            actions = [self.start, self.start_without_task, self.start_and_crash, self.back_up_stopped]
        else:
            actions = [
                self.crash,
                self.crash_with_stale_lock,
                self.stop,
                self.restart,
                self.back_up,
                self.migrate,
                self.fail_stop,
            ]
        action = self.random.choice([*actions, self.disturb, self.back_up_all])
        self.history.append(f"{action.__name__} {guest.id}")
        action(guest)
        self.host.run(self.random.choice([20, 30, 700, 5000]))

    def pause(self):
        """Lets the agent poll, or restart, in the middle of an operation."""
        if self.random.random() < 0.2:
            self.history.append("restart of the agent")
            self.host.restart_agent()
        self.host.run(self.random.choice([0, 10, 200]))

    def crash(self, guest):
        self.node.kill(guest)
        self.pause()
        if guest.settings["onboot"]:
            self.crashes.append(guest.id)
            self.down.add(guest.id)

    def start(self, guest):
        task = self.node.begin_task(f"{guest.prefix}start", guest.id)
        self.pause()
        self.node.launch(guest)
        self.node.end_task(task)
        self.down.discard(guest.id)

    def start_without_task(self, guest):
        self.node.launch(guest)
        self.down.discard(guest.id)

    def start_and_crash(self, guest):
        """Runs a guest so briefly that no poll sees it."""
        self.node.start(guest)
        if guest.id in self.down:
            self.node.kill(guest)
        else:
            self.crash(guest)

    def stop(self, guest):
        task = self.node.begin_task(guest.prefix + self.random.choice(["stop", "shutdown"]), guest.id)
        self.pause()
        self.node.kill(guest)
        self.pause()
        self.node.end_task(task)

    def fail_stop(self, guest):
        self.node.end_task(self.node.begin_task(f"{guest.prefix}shutdown", guest.id), "got timeout")

    def restart(self, guest):
        self.stop(guest)
        self.start(guest)

    def back_up(self, guest):
        """Makes a backup in stop mode, which restarts the guest without a task."""
        task = self.node.begin_task("vzdump", self.random.choice(["", guest.id]))
        self.node.configure(guest, lock="backup")
        steps = (
            f"Starting Backup of VM {guest.id}",
            "stopping virtual guest",
            f"Finished Backup of VM {guest.id}",
        )
        self.node.write_task_log(task, "".join(f"INFO: {step}\n" for step in steps))
        self.node.shut_down(guest)
        self.pause()
        self.node.launch(guest)
        self.pause()
        self.node.configure(guest, lock=None)
        self.node.end_task(task)
        self.unsaved.discard(guest.id)

    def back_up_all(self, guest):
        """Runs a job for several guests, in which this guest's backup fails or is aborted."""
        if guest.node != NODE:
            return
        others = [each.id for each in self.guests if each.node == NODE and each is not guest]
        saved = self.random.sample(others, self.random.randint(0, len(others)))
        is_aborted = self.random.random() < 0.3
        error = "interrupted by signal" if is_aborted else "no space left on device"
        task = self.node.begin_task("vzdump")
        log = "".join(f"INFO: Finished Backup of VM {id_} (00:00:07)\n" for id_ in saved)
        self.node.write_task_log(task, f"{log}ERROR: Backup of VM {guest.id} failed - {error}\n")
        self.pause()
        self.node.end_task(task, error if is_aborted else "job errors")
        self.unsaved.difference_update(saved)
        if not is_aborted:
            self.unsaved.add(guest.id)

    def crash_with_stale_lock(self, guest):
        """Crashes a guest whose backup was killed, and has left its lock behind."""
        self.node.end_task(self.node.begin_task("vzdump", guest.id), "unexpected status")
        self.unsaved.add(guest.id)
        self.node.configure(guest, lock="backup")
        self.crash(guest)
        self.host.run(30)
        assert guest.id in self.host.failed or not guest.settings["onboot"]
        self.node.configure(guest, lock=None)

    def back_up_stopped(self, guest):
        task = self.node.begin_task("vzdump", guest.id)
        self.node.configure(guest, lock="backup")
        if guest.type == "qemu":
            self.node.launch(guest, "prelaunch")
        self.pause()
        self.node.kill(guest)
        self.node.configure(guest, lock=None)
        self.node.end_task(task)
        self.unsaved.discard(guest.id)

    def migrate(self, guest):
        task = self.node.begin_task("qmigrate" if guest.type == "qemu" else "vzmigrate", guest.id)
        self.node.configure(guest, lock="migrate")
        self.node.kill(guest)
        self.pause()
        self.node.move(guest, "pve2")
        self.unsaved.discard(guest.id)
        self.node.end_task(task)

    def migrate_back(self, guest):
        self.node.move(guest, NODE)
        self.start(guest)
        self.node.configure(guest, lock=None)

    def disturb(self, guest):
        disturbances = [self.host.restart_agent, self.node.rotate_tasks, self.toggle_pvestatd, self.reboot]
        disturbance = self.random.choice(disturbances)
        self.history.append(disturbance.__name__)
        disturbance()

    def toggle_pvestatd(self):
        self.host.is_sampling = not self.host.is_sampling

    def reboot(self):
        self.host.reboot()
        task = self.node.begin_task("startall")
        for guest in self.guests:
            if guest.node == NODE and guest.settings["onboot"]:
                self.start(guest)
        self.node.end_task(task)


def play(host, seed):
    lives = Lives(host, seed)
    for _ in range(STEPS):
        lives.step()
        assert (host.alerts, host.failed) == (lives.crashes, lives.down), ", ".join(lives.history)
        reasons = " ".join(row.reason.partition(":")[0] for row in host.watch.backups.rows() if row.bad)
        assert set(re.findall(r"10\d", reasons)) == lives.unsaved, ", ".join(lives.history)


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(10))
def test_each_crash_alerts_once_and_nothing_else_does(host, seed):
    play(host, seed)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(10, 100))
def test_each_crash_alerts_once_with_more_seeds(host, seed):
    play(host, seed)
