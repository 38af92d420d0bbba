"""Fakes of the programs, systemd and /proc that `agent.patches` uses. They need neither root nor D-Bus."""

from agent.patches.manager import ProgramResult

RUNNING_KERNEL = "6.1.0-9-amd64"
MAIN_PID = 100
OLD_LIBRARY = "/usr/lib/libssl.so.3 (deleted)"


class FakePrograms:
    """Responds to commands by rules, and records them. A command without a rule fails the test."""

    def __init__(self):
        self._rules = []
        self.commands = []
        self.changes = []
        """The commands whose output goes to the job's log, which are those that change the host."""

    def on(self, arguments, output="", status=0, *, once=False):
        """Adds a rule for commands that have all these arguments. The newest rule wins. `output` may be an exception."""
        self._rules.insert(0, (set(arguments.split()), output, status, once))

    def run(self, argv, *, show=False):
        self.commands.append(" ".join(argv))
        if show:
            self.changes.append(" ".join(argv))
        for rule in self._rules:
            arguments, output, status, once = rule
            if not arguments <= set(argv):
                continue
            if once:
                self._rules.remove(rule)
            if isinstance(output, Exception):
                raise output
            return ProgramResult(status, output)
        raise AssertionError(f"unexpected command: {argv}")


class FakeUnits:
    """The reading half of `SystemdConnection`. A unit's path is its name."""

    def __init__(self):
        self._units = {}
        self.error = None

    def add(self, name, **properties):
        """Adds a unit, by default an enabled and running one."""
        self._units[name] = {
            "Names": [name], "ActiveState": "active", "UnitFileState": "enabled", "Type": "simple",
            "MainPID": MAIN_PID, "KillMode": "control-group", "ReloadResult": "success", "Accept": False,
            "RefuseManualStop": False, "RefuseManualStart": False,
            "WantedBy": [], "RequiredBy": [], "BoundBy": [], "ConsistsOf": [], "TriggeredBy": [],
            **properties,
        }  # fmt: skip

    async def load_unit(self, name):
        if self.error is not None:
            raise self.error
        return name

    async def get_all(self, path, *names):
        values = []
        for name in names:
            interface, _, key = name.partition(".")
            assert interface == "Unit" or path.endswith(interface.lower()), f"{path} has no {name}"
            values.append(self._units[path][key])
        return values


class FakeProc:
    """A folder in the format of /proc."""

    def __init__(self, root, units):
        self.root = root
        self._units = units
        (root / "self/ns").mkdir(parents=True)
        (root / "self/ns/pid").symlink_to("host")

    def add(
        self, pid, service, code="/usr/bin/app", *, start=1, namespace="host", opened="/dev/null", **files
    ):
        """Adds a process that has mapped `code`, and its service. `files` replaces the text of its files."""
        self._units.add(f"{service}.service")
        folder = self.root / str(pid)
        for name, target in {"ns/pid": namespace, "fd/3": opened, "exe": f"/bin/{service} (deleted)"}.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).symlink_to(target)
        defaults = {
            "stat": f"{pid} (app) S {'0 ' * 18}{start}",
            "statm": "1 1 1",
            "comm": "app\n",
            "cmdline": "app\0",
            "cgroup": f"0::/system.slice/{service}.service\n",
            "maps": f"7f00-7f01 r-xp 0 08:01 12   {code}\n7f01-7f02 r--p 0 08:01 13   /usr/share/data\n",
        }
        for name, text in (defaults | files).items():
            (folder / name).write_text(text)
