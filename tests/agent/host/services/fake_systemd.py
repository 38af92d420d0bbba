"""Fake of systemd's manager on a private D-Bus, for machines without systemd. The host tests use the real one."""

import asyncio
import contextlib
import signal
import subprocess
from collections.abc import AsyncIterator
from fnmatch import fnmatch, fnmatchcase
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

from dbus_fast import Message, MessageType, Variant
from dbus_fast.aio import MessageBus

from agent.host.services.systemd.systemd_dbus import MANAGER, NAME, PROPERTIES, ROOT

TYPES = {str: "s", int: "u", bool: "b", list: "as", bytes: "ay"}
SIGNATURES = {
    "Job": "(uo)",
    "Conditions": "a(sbbsi)",
    "Asserts": "a(sbbsi)",
    "ExecCondition": "a(sasbttttuii)",
    **dict.fromkeys(("ExecStartPre", "ExecStart", "ExecReload", "ExecStop"), "a(sasbttttuii)"),
    **dict.fromkeys(("BindPaths", "BindReadOnlyPaths"), "a(ssbt)"),
    "EnvironmentFiles": "a(sb)",
    "Listen": "a(ss)",
    "TimersCalendar": "a(sst)",
    "TimersMonotonic": "a(stt)",
}


@cache
def escape_unit_name(name: str) -> str:
    """Last part of a unit's object path: everything but ASCII letters and digits becomes `_` and two hex digits."""
    plain = (chr(byte) if chr(byte).isalnum() and byte < 128 else f"_{byte:02x}" for byte in name.encode())
    text = "".join(plain)
    return f"_{ord(text[0]):02x}{text[1:]}" if text[:1].isdigit() else text


class FakeSystemd:
    """Services by name with their properties. It carries out requests and sends the signals of a real manager."""

    def __init__(self) -> None:
        self.units: dict[str, dict[str, Any]] = {}
        self._names: dict[str, str] = {}
        """Name of each unit, by the last part of its object path."""
        self.asked: list[tuple[str, str]] = []
        self.fails: set[str] = set()
        """Names of services that fail when they are started."""
        self.hang: set[str] = set()
        """Names of services that go on stopping until the test ends them."""
        self.unloaded: set[str] = set()
        """Names of units that only the list of unit files has."""
        self.bus: MessageBus | None = None
        self.bus_pid = 0
        self.manager: dict[str, Any] = {
            "SystemState": "running",
            "UserspaceTimestampMonotonic": 1,
            "UnitPath": [],
        }

    def add(self, name: str, active: str = "active", **more: Any) -> None:
        sub = {"inactive": "dead", "failed": "failed"}.get(
            active, "waiting" if ".timer" in name else "running"
        )
        self._names[escape_unit_name(name)] = name
        self.units[name] = {
            "Id": name, "Names": [name], "LoadState": "loaded", "ActiveState": active, "SubState": sub,
            "FragmentPath": f"/lib/systemd/system/{name}", "UnitFileState": "enabled", "Result": "success",
            "StateChangeTimestampMonotonic": 1, "MainPID": 4242 if active == "active" else 0, "NRestarts": 0,
            "ExecMainStatus": 0, "ExecMainCode": 0, "TriggeredBy": [], "ExecCondition": [], "ExecStart": [],
            "WantedBy": [], "RequiredBy": [], "BoundBy": [], "ExecMainStartTimestamp": 0, "ActiveEnterTimestamp": 0,
            "ExecMainStartTimestampMonotonic": 1, "RandomizedDelayUSec": 0, "Type": "simple", "Job": [0, "/"],
            "StandardOutput": "journal", "LogNamespace": "", "BusName": "", "ActiveExitTimestamp": 0,
            **{f"{kind}{key}": value for kind in ("Condition", "Assert")
               for key, value in {"TimestampMonotonic": 1, "Result": True, "s": []}.items()},
            "StopWhenUnneeded": False, "InactiveEnterTimestamp": 0, "Accept": False,
            "ReloadResult": "success", "RemainAfterExit": False, "RestartUSec": 100_000,
            "RuntimeMaxUSec": 2**64 - 1, "CPUUsageNSec": 0,
            "InvocationID": b"", "Restart": "no", "StateChangeTimestamp": 0,
            "Requires": [], "Requisite": [], "BindsTo": [], "PartOf": [], "StopPropagatedFrom": [], "After": [],
            "ConsistsOf": [], "DropInPaths": [], "Description": name, "Wants": [], "Triggers": [], "User": "",
            "ExecStartPre": [], "ExecReload": [], "ExecStop": [], "Environment": [], "EnvironmentFiles": [],
            "WorkingDirectory": "", "RequiresMountsFor": [], "BindPaths": [], "BindReadOnlyPaths": [],
            **{f"{event}TimestampMonotonic": 0
               for event in ("InactiveExit", "ActiveEnter", "ActiveExit", "InactiveEnter", "ExecMainExit")},
            **more,
        }  # fmt: skip

    def becomes(self, name: str, active: str, sub: str = "", **more: Any) -> None:
        """Changes the state of a service and sends the signals."""
        self.units[name] |= {"ActiveState": active, "SubState": sub, **more}
        changed = {"ActiveState": Variant("s", active)}
        path = f"{ROOT}/unit/{escape_unit_name(name)}"
        self._signal(path, PROPERTIES, "PropertiesChanged", "sa{sv}as", f"{NAME}.Unit", changed, [])

    def _signal(self, path: str, interface: str, member: str, signature: str, *body: Any) -> None:
        assert self.bus is not None
        self.bus.send(Message.new_signal(path, interface, member, signature, list(body)))

    def _job(self, verb: str, name: str) -> Message | list[Any]:
        self.asked.append((verb, name))
        if name in self.hang:
            self.becomes(name, "deactivating", "stop-sigterm")
            return [f"{ROOT}/job/{len(self.asked)}"]
        if verb in ("stop", "restart"):
            self.becomes(name, "inactive", "dead", MainPID=0)
        if verb in ("start", "restart"):
            if not self.units[name]["ConditionResult"]:
                pass
            elif name in self.fails:
                self.becomes(name, "failed", "failed", Result="exit-code", ExecMainStatus=7, ExecMainCode=1)
            else:
                self.becomes(name, "active", "running", Result="success", MainPID=4343)
        result = "failed" if name in self.fails and verb != "stop" else "done"
        job = f"{ROOT}/job/{len(self.asked)}"
        loop = asyncio.get_running_loop()
        loop.call_soon(self._signal, ROOT, MANAGER, "JobRemoved", "uoss", len(self.asked), job, name, result)
        return [job]

    def answer(self, call: Message) -> Message | None:
        if call.message_type != MessageType.METHOD_CALL or call.destination not in (NAME, None):
            return None
        body = list(call.body)
        if call.interface == MANAGER and body and isinstance(body[0], str):
            body[0] = next((name for name, unit in self.units.items() if body[0] in unit["Names"]), body[0])
        printed = self.reply(call.member or "", call.path or "", body)
        if printed is None:
            return Message.new_error(call, f"{NAME}.NoSuchUnit", "Unit not loaded.")
        return Message.new_method_return(call, *printed)

    def reply(self, member: str, path: str, body: list[Any]) -> tuple[str, list[Any]] | None:
        """Returns (signature, body) of the response to a call; None for an unknown unit."""
        verbs = {"StartUnit": "start", "StopUnit": "stop", "RestartUnit": "restart", "ReloadUnit": "reload"}
        if member == "ReloadUnit" and body[0] in self.units:
            self.units[body[0]]["ReloadResult"] = "exit-code" if body[0] in self.fails else "success"
        if member in verbs:
            return None if body[0] not in self.units else ("o", list(self._job(verbs[member], body[0])))
        if member in ("EnableUnitFiles", "DisableUnitFiles"):
            self.units[body[0][0]]["UnitFileState"] = "enabled" if member[0] == "E" else "disabled"
        if member == "ResetFailedUnit" and self.units[body[0]]["ActiveState"] == "failed":
            self.becomes(body[0], "inactive", "dead", Result="success")
        if member == "LoadUnit":
            if body[0] not in self.units:
                self.add(body[0], "inactive", LoadState="not-found")
            return "o", [f"{ROOT}/unit/{escape_unit_name(body[0])}"]
        if member == "Get":
            unit = self.manager if path == ROOT else self.units[self._names[path.rpartition("/")[2]]]
            value = unit[body[1]]
            time = "t" if "Timestamp" in body[1] or body[1].endswith("NSec") or "USec" in body[1] else None
            return "v", [Variant(time or SIGNATURES.get(body[1]) or TYPES[type(value)], value)]
        if member == "ListUnitsByPatterns":
            rows = [
                [
                    n,
                    n,
                    u["LoadState"],
                    u["ActiveState"],
                    u["SubState"],
                    "",
                    f"{ROOT}/unit/{escape_unit_name(n)}",
                    0,
                    "",
                    "/",
                ]
                for n, u in self.units.items()
                if any(fnmatch(n, pattern) for pattern in body[1])
                and n not in self.unloaded
                and (not body[0] or {u["ActiveState"], u["SubState"]} & {*body[0]})
            ]
            return "a(ssssssouso)", [rows]
        if member == "ListUnitFilesByPatterns":
            return "a(ss)", [
                [
                    [u["FragmentPath"], u["UnitFileState"]]
                    for n, u in self.units.items()
                    if any(fnmatchcase(n, pattern) for pattern in body[1])
                ]
            ]
        return "", []


@contextlib.asynccontextmanager
async def systemd(place: Path) -> AsyncIterator[tuple[FakeSystemd, str]]:
    """Runs the fake and yields it with the address of its bus."""
    address = f"unix:path={quote(str(place))}/bus"
    argv = ["dbus-daemon", "--session", "--nofork", "--nopidfile", "--print-address", f"--address={address}"]
    daemon = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    assert daemon.stdout is not None
    stand_in = FakeSystemd()
    stand_in.bus_pid = daemon.pid
    try:
        assert await daemon.stdout.readline()
        stand_in.bus = await MessageBus(bus_address=address).connect()
        stand_in.bus.add_message_handler(stand_in.answer)
        await stand_in.bus.request_name(NAME)
        yield stand_in, address
    finally:
        if stand_in.bus is not None:
            stand_in.bus.disconnect()
        daemon.terminate()
        daemon.send_signal(signal.SIGCONT)
        await daemon.wait()
