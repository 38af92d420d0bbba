"""Reads the systemd instance of one lingering user, for a root agent."""

import logging
import shlex
from collections.abc import AsyncGenerator

from agent.host.log_query import LogQuery
from agent.host.services.expectations import Expectations
from agent.host.services.service import USER_SEPARATOR, FoundService, Service, lookup_error
from agent.host.services.systemd.run_history import RunHistory
from agent.host.services.systemd.systemd_dbus import ROOT, Bus, find_bus, open_systemd
from agent.host.services.systemd.systemd_services import LIST_TIMEOUT_S, ListUnits, SystemdServices
from agent.protocol.api.logs import SentLine
from agent.protocol.reading import Reading
from agent.spec.unit_names import possible_names
from agent.system.processes.process_id import boot_id
from discovery.errors import Refused, Unreachable
lazy from agent.host.services.systemd.merged_unit_log import read_unit_log

logger = logging.getLogger(__name__)


class UserManager(SystemdServices):
    """Reads the systemd services of one lingering user, whose services run without a login.

    Returned lists have plain unit names. `find`, `control_refusal` and `read_log` take names of the form `USER+UNIT`.
    """

    def __init__(
        self, user: str, bus: Bus, source: str, expectations: Expectations, runs: RunHistory | None = None
    ) -> None:
        super().__init__(dict, expectations, uid=bus.uid, runs=runs)
        self._user = user
        self._name = source
        self.bus = bus
        self.prefix = user + USER_SEPARATOR

    def _source(self, *, own: bool) -> str:
        return self._name

    def _instances(self) -> tuple[bool, ...]:
        return (True,)

    async def _refresh(
        self, reading: Reading[list[Service]], list_units: ListUnits, wait_s: float, *, own: bool
    ) -> None:
        # One user's frozen manager must not delay the host's other alerts. A late response still counts.
        await reading.refresh(lambda: self._query(reading, list_units), min(wait_s, LIST_TIMEOUT_S))

    async def _query(self, reading: Reading[list[Service]], list_units: ListUnits) -> None:
        try:
            async with open_systemd(self.bus) as manager:
                reading.succeed(await list_units(manager))
        except Exception as error:  # the user controls the socket, so a response may have any shape
            logger.debug("can't read %s: %s", self._name, type(error).__name__)
            if await self._is_stopped():
                reading.succeed([])
                return
            remembered = self._expectations.remembered(self._name) or self._run_history.failures(self._name)
            was_watched = bool(self.sources() or remembered)
            is_denied = isinstance(error, Refused) and error.code == "not_permitted"
            problem = "access denied, for example by SELinux" if is_denied else "no response"
            reason = f"{self._name}: {problem}; see `systemctl status user@{self.bus.uid}`"
            reading.fail(reason, is_absent=not was_watched)

    async def _is_stopped(self) -> bool:
        """Returns True if the user's systemd instance was stopped on request, and isn't merely down because of a reboot."""
        boots = {each.boot for each in self._expectations.remembered(self._name).values() if each.is_expected}
        if boots and not any(boot.startswith(boot_id()[:8]) for boot in boots):
            logger.debug("%s hasn't come back since the boot", self._name)
            return False

        system = await find_bus(own=False)
        if system is None:
            return True
        try:
            async with open_systemd(system) as manager:
                path = await manager.load_unit(f"user@{self.bus.uid}.service")
                (state,) = await manager.get_all(path, "Unit.ActiveState")
                (system_state,) = await manager.get_all(ROOT, "Manager.SystemState")
        except (Refused, Unreachable) as error:
            logger.debug("can't check whether %s was stopped: %s", self._name, type(error).__name__)
            return False
        return state in ("inactive", "deactivating") and system_state in ("running", "degraded")

    async def find(self, name: str) -> FoundService | None:
        """Resolves a name with or without its suffix. Raises Refused `no_answer` if the manager doesn't respond."""
        report = await self.named(possible_names(name.removeprefix(self.prefix)))
        if report.unread:
            raise lookup_error(name, [each.reason for each in report.unread])
        return FoundService("unit", self.prefix + report.rows[0].name) if report.rows else None

    def control_refusal(self, name: str, node: str) -> Refused:
        """Returns the error for an attempt to start or stop a user's unit, with a command to run on the host instead."""
        unit = name.removeprefix(self.prefix)
        # The shorter `systemctl --user -M USER@` needs a user bus, which servers often lack.
        login = ["runuser", "-u", self._user, "--", "env", f"XDG_RUNTIME_DIR=/run/user/{self.bus.uid}"]
        command = shlex.join([*login, "systemctl", "--user", "restart", unit])
        return Refused(
            "off_limits",
            f"{name} is a user's unit, which the agent only watches; on {node}, use for example `{command}`; "
            "if the unit is no longer needed, `disable --now` and `reset-failed` resolve its alert",
        )

    def read_log(self, name: str, query: LogQuery) -> AsyncGenerator[SentLine]:
        return read_unit_log(name.removeprefix(self.prefix), query, self.bus)
