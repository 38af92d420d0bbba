"""The first stage of a host in `qd deploy` or `qd undeploy`: ssh is connected, and the install paths are chosen."""

import logging
import shlex
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from agent.system.install.systemd_unit import UnitPaths
from tui.deploy.hosts.service_choice import Request, means_system
from tui.deploy.installer.host_facts import SYSTEM_CODE, USER_CODE, shared_home_error
from tui.deploy.ssh.host_scripts import MAY_SUDO, NOTHING, PROBE, SYSTEM_UNITS, Facts, read_facts
from tui.deploy.ssh.host_task import HostTask
from tui.deploy.ssh.ssh_login import ConnectionLost, HostError, PasswordRefused, Payload, Ssh

logger = logging.getLogger(__name__)

GIVE_PASSWORD = "run the command on a terminal, or with --sudo-password-file FILE"
RENEW_CONTAINER = (
    "to upgrade it, recreate the container from a newer image (`make image`); to let it rejoin, recreate the container "
    "with a token from `qd invite` in QD_INVITATION"
)
REMOVE_CONTAINER = (
    "remove the container and its volume there (`docker compose down --volumes`), then run `qd forget NODE`"
)
MAX_RECONNECTS = 4


class ConnectedHost:
    """A host with an open ssh connection, its probed facts, and the paths at which its agent is installed."""

    def __init__(self, task: HostTask, ssh: Ssh, facts: Facts, request: Request) -> None:
        self.task = task
        self.ssh = ssh
        self.facts = facts
        self.request = request
        self.name: str = task.row["host"]
        """The host from the command line, without `USER@`."""
        self.runner: str | None = (facts["python"] or facts["brought"] or {}).get("path")
        """Path of the Python that runs the installer on the host; None if the host has no usable Python."""
        system = means_system(facts, request)
        user_code = f"{facts['folder']}/{USER_CODE}"
        self.place = (
            UnitPaths(SYSTEM_CODE) if system else UnitPaths(user_code, f"{user_code}/home", user=True)
        )
        self.units = SYSTEM_UNITS
        """The folder of the agent's unit; empty for a user without a systemd manager."""
        if not system:
            self.units = f"{facts['folder']}/.config/systemd/user" if facts["manager"] else ""

    @property
    def needs_password(self) -> bool:
        """Returns True if the deployment needs a sudo password that the host hasn't accepted yet."""
        return not self.place.user and self.facts["sudo_asks"] and self.ssh.sudo.password is None

    async def unlock(self, password: bytes) -> bool:
        """Tries a sudo password and returns True if it is accepted. Later commands on the host reuse the password."""
        self.ssh.sudo.password = password
        try:
            await self.ssh.script(NOTHING, sudo=True)
        except PasswordRefused:
            logger.debug("sudo refused the password")
            self.ssh.sudo.password = None
        return self.ssh.sudo.password is not None

    @property
    def _sudo(self) -> bool:
        return not self.facts["root"] and not self.place.user

    async def order(self, do: str, payload: Payload = b"", *, runner: str | None = None, **more: Any) -> Any:
        """Calls the installer method named `do` (see `on_host.Orders`) on the host, and returns its result.

        `runner` replaces the Python that runs the installer.
        """
        runner = runner or self.runner
        if runner is None:
            raise HostError(
                f"the Python that its agent ran on is gone; run `qd deploy --python bundled {self.name}` first"
            )
        place = {"code": self.place.code, "home": self.place.home, "user": self.place.user}
        place |= {"folder": self.facts["folder"], "units": self.units}
        place["ssh_port"] = self.facts["ssh_port"]
        order = {"do": do, **place, **more}
        step = partial(self.ssh.order, order, payload, python=shlex.quote(runner), sudo=self._sudo)
        logger.debug("%s: installer step %s, sudo=%s", self.name, do, self._sudo)
        if self.request.removes:
            return await step()
        return await self._with_reconnect(step)

    async def _with_reconnect[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Runs `step`, reconnecting and retrying if a proxied ssh connection is lost.

        The proxy may be an agent that this deployment has just restarted.
        """
        reconnects = MAX_RECONNECTS if self.ssh.has_proxy else 0
        for _ in range(reconnects):
            try:
                return await step()
            except ConnectionLost:
                logger.debug("the ssh connection was lost; reconnecting")
                await self.ssh.reopen()
        return await step()


async def probe_host(task: HostTask, ssh: Ssh, request: Request) -> ConnectedHost:
    """Gathers a host's facts and chooses a system or user service. Raises HostError if that service can't be managed."""
    task.step = "look"
    facts = read_facts(await ssh.script(PROBE))
    if facts.get("container") and not any(facts["installed"].values()):
        raise HostError(
            f"its agent runs in a container; {REMOVE_CONTAINER if request.removes else RENEW_CONTAINER}"
        )
    ssh.sudo.needs_terminal = facts["sudo_needs_tty"]
    # sudo also asks users who aren't in sudoers for a password. Rule that out before prompting the operator.
    may_lack_sudo = facts["sudo_asks"] and not facts["admin"] and means_system(facts, request)
    if may_lack_sudo and (await ssh.script(MAY_SUDO))["done"] == "no":
        facts["sudo_asks"] = facts["sudo_needs_tty"] = False
    host = ConnectedHost(task, ssh, facts, request)
    logger.debug("%s: user service=%s, installer Python=%s", host.name, host.place.user, host.runner)
    if not host.place.user and not facts["systemd"]:
        raise HostError(
            f"{facts['os']}: has no systemd; use the container image, or start qd-agent with its own service manager"
        )
    if host.place.user and facts["home_of"]:
        raise HostError(shared_home_error(facts["home_of"], host.place.code))
    if host.needs_password and not request.has_password:
        raise HostError(f"its agent is a system service, and sudo asks for a password; {GIVE_PASSWORD}")
    return host
