"""The table of all actions. Keys, footer, help, palette and the reference are made from it."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches

from agent.views import registry
from agent.views.tables.tabs import TABS, view_title
from discovery.errors import LocalError

ROWS = frozenset({"fleet", "map", "node"})
"""Views that select a node."""
CARDS = frozenset({"fleet", "map"})
PAGE = frozenset({"node", "service", "process"})
"""The page of a node, with the node itself, one of its services or one of its processes selected."""
SERVICES = frozenset({"daemons", "failures", "service", "logs"})
"""Views that select a daemon, unit or container. `service` is a node's page while one is selected there."""
VIEWS = frozenset(registry.VIEWS)
LISTS = VIEWS - {"map"}
LOADS = frozenset({"fleet", "meshes", "daemons"})
"""Lists with columns for CPU and memory."""
MARKED = CARDS | {"daemons", "alerts", "images", "patches", "processes"}
ON_HOSTS = (VIEWS | PAGE | {"output"}) - {"meshes", "contacts", "operators", "secrets", "specs", "chains"}
"""Views whose rows can belong to a host."""


@dataclass(frozen=True)
class Action:
    """Something that the user can do in the console, with its keyboard shortcuts and labels.

    Its handler is the method `do_<id>` of the current view, or else of `GlobalActions`.
    """

    id: str
    keys: tuple[str, ...]
    label: str
    """One or two words for the footer."""
    about: str
    """A sentence for help and palette."""
    group: str
    views: frozenset[str] | None = None
    """Views where it works; None for all."""
    verb: str | None = None
    """The op that it makes."""
    hint: int | None = None
    """Position in the footer, lowest first; None keeps it out."""

    def works_in(self, view: str) -> bool:
        return self.views is None or view in self.views


GROUPS = ("Act", "Mark", "Move", "Find", "Look", "Leave")

ACTIONS: tuple[Action, ...] = (
    Action("menu", (".",), "actions", "Show the actions for the selected or marked rows", "Act", hint=17),
    Action(
        "images_refresh", ("C",), "refresh",
        "Check for image updates now; without marks, on all listed hosts",
        "Act", frozenset({"images"}), hint=20,
    ),
    Action(
        "patches_refresh", ("C",), "refresh",
        "Refresh the package lists; without marks, of all listed hosts",
        "Act", frozenset({"patches"}), hint=20,
    ),
    Action(
        "images_update", ("u",), "update",
        "Update the service's image, and wait until the host is healthy",
        "Act", frozenset({"images"}), verb="job", hint=21,
    ),
    Action(
        "images_rollback", (), "roll back",
        "Roll the service back to its previous image",
        "Act", frozenset({"images"}), verb="job", hint=22,
    ),
    Action(
        "patch", ("p",), "patch",
        "Install pending upgrades, and reboot if needed",
        "Act", ROWS | {"patches"}, verb="job", hint=32,
    ),
    Action(
        "reboot", ("W",), "reboot",
        "Reboot the host, and wait until it is healthy again",
        "Act", ROWS | {"patches"}, verb="job",
    ),
    Action(
        "run", ("$",), "run",
        "Run a shell command on the host; marked hosts run it in parallel",
        "Act", ON_HOSTS, verb="run",
    ),
    Action("stop_command", ("x",), "stop", "Stop the command on all hosts", "Act", frozenset({"output"}), hint=20),
    Action("output", (), "output", "Show the output of the last shell command", "Look"),
    Action(
        "silence", ("z",), "silence",
        "Mute notifications about the host or check for a while",
        "Act", ROWS | {"checks"}, verb="silence", hint=33,
    ),
    Action(
        "op_drain", ("d",), "drain",
        "Drain the host, so that it takes no new work; its daemons stop or move",
        "Act", ROWS, verb="drain", hint=27,
    ),
    Action(
        "op_update", ("u",), "update",
        "Update the host's agent: it restarts with the version that is installed there",
        "Act", ROWS, verb="update",
    ),
    Action(
        "op_resume", ("r",), "resume",
        "Resume the host: it takes work again after a drain",
        "Act", ROWS, verb="resume",
    ),
    Action(
        "op_kill", ("X",), "kill",
        "Kill the host's agent: it stops its daemons and exits, and the machine keeps running",
        "Act", ROWS, verb="kill",
    ),
    Action(
        "op_maintenance_enter", ("m",), "maint",
        "Enter maintenance: stop the host's daemons and move its stored data to other hosts",
        "Act", ROWS, verb="maintenance_enter",
    ),
    Action(
        "op_maintenance_exit", ("M",), "exit maint",
        "Exit maintenance: start the host's daemons and return it to service",
        "Act", ROWS, verb="maintenance_exit",
    ),
    Action(
        "op_cordon", (), "cordon",
        "Cordon the host: it takes no new work; running daemons stay",
        "Act", ROWS, verb="cordon",
    ),
    Action("op_uncordon", (), "uncordon", "Uncordon the host: it takes new work again", "Act", ROWS, verb="uncordon"),
    Action(
        "op_restart_daemons", (), "restart all",
        "Restart all running daemons of the host",
        "Act", ROWS, verb="restart_daemons",
    ),
    Action(
        "op_clear_avoid", (), "clear avoid",
        "Let this host use slow peers for stored copies again",
        "Act", ROWS, verb="clear_avoid",
    ),
    Action(
        "op_drop_replicas", (), "drop",
        "Delete the host's copies of the chains and files that you choose",
        "Act", ROWS, verb="drop_replicas",
    ),
    Action(
        "op_invalidate_placement", (), "placement",
        "Make this host re-evaluate where to store copies of chains and files",
        "Act", ROWS, verb="invalidate_placement",
    ),
    Action(
        "confirm", ("O",), "confirm",
        "Keep changes made with --confirm, so that they aren't rolled back",
        "Act",
    ),
    Action(
        "op_restart", ("r",), "restart",
        "Restart the service at once, even after a crash loop",
        "Act", SERVICES, verb="restart", hint=20,
    ),
    Action(
        "op_stop", ("x",), "stop",
        "Stop the service; a daemon stays stopped until you start it, and doesn't move to another host",
        "Act", SERVICES, verb="stop", hint=21,
    ),
    Action(
        "op_start", ("t",), "start",
        "Start a service that is stopped or in crash backoff",
        "Act", SERVICES, verb="start", hint=22,
    ),
    Action(
        "op_reload", ("R",), "reload",
        "Make the systemd service reload its configuration",
        "Act", SERVICES, verb="reload",
    ),
    Action("op_enable", (), "enable", "Make the systemd unit start at boot", "Act", SERVICES, verb="enable"),
    Action("op_disable", (), "disable", "Keep the systemd unit from starting at boot", "Act", SERVICES, verb="disable"),
    Action(
        "op_stop_process", ("x",), "stop",
        "Stop the process with SIGTERM; the confirmation offers SIGKILL",
        "Act", frozenset({"processes", "process"}), verb="stop_process", hint=20,
    ),
    Action(
        "op_ack", ("a",), "ack",
        "Acknowledge the alert, which stops its reminders",
        "Act", frozenset({"alerts"}), verb="ack", hint=20,
    ),
    Action(
        "op_silence", ("z",), "silence",
        "Silence the alert for a while, or end its silence",
        "Act", frozenset({"alerts"}), verb="silence", hint=21,
    ),
    Action(
        "op_job_pause", ("x",), "pause",
        "Pause the job before its next host",
        "Act", frozenset({"jobs"}), verb="job_pause", hint=20,
    ),
    Action(
        "op_job_resume", ("r",), "resume",
        "Resume the job without the hosts that failed",
        "Act", frozenset({"jobs"}), verb="job_resume", hint=21,
    ),
    Action(
        "op_job_retry", ("t",), "retry",
        "Resume the job, starting with the hosts that failed",
        "Act", frozenset({"jobs"}), verb="job_resume", hint=21,
    ),
    Action(
        "op_job_cancel", ("X",), "cancel",
        "Cancel the job, skipping the remaining hosts",
        "Act", frozenset({"jobs"}), verb="job_cancel", hint=22,
    ),
    Action("add_check", ("A",), "add", "Add a check for a URL or a port", "Act", frozenset({"checks"}), hint=20),
    Action(
        "suggest_checks", ("D",), "suggest",
        "Find ports without a check; you select which checks to add",
        "Act", frozenset({"checks"}), hint=22,
    ),
    Action("pause_check", ("x",), "pause", "Pause the check, or resume it", "Act", frozenset({"checks"}), hint=21),
    Action("remove_check", ("X",), "remove", "Remove the check from the spec", "Act", frozenset({"checks"}), hint=37),
    Action(
        "ignore", ("I",), "ignore",
        "Stop alerts for the unit, container or disk; you choose on which hosts",
        "Act", frozenset({"daemons", "service", "disks"}), hint=42,
    ),
    Action(
        "add_contact", ("A",), "add contact",
        "Test and add a notification contact",
        "Act", frozenset({"alerts", "contacts"}), hint=34,
    ),
    Action("test_contact", ("ctrl+t",), "test", "Send a test notification", "Act", frozenset({"contacts"}), hint=21),
    Action(
        "revive", ("t",), "start",
        "Start the agent of a host that is dead or has left; a remote one is started over ssh",
        "Act", ROWS, hint=15,
    ),
    Action(
        "shell", ("!",), "shell",
        "Open a shell over ssh; it starts in the selected container or folder, if any",
        "Act", ON_HOSTS, hint=28,
    ),
    Action(
        "spawn", (), "spawn",
        "Start another agent on this machine; it keeps running after you quit the console",
        "Act", ROWS | {"meshes"},
    ),
    Action("ops", ("o",), "commands", "Show all commands of this session with their results", "Act"),
    Action(
        "read_only", ("ctrl+r",), "read-only",
        "Toggle read-only mode, in which the console sends no commands",
        "Act",
    ),
    Action(
        "mark", ("space",), "mark",
        "Mark or unmark the row; commands and Logs use all marked rows",
        "Mark", MARKED,
    ),
    Action("mark_all", ("*",), "all", "Mark all rows that are shown; press again to clear the marks", "Mark", MARKED),
    Action("up", ("up", "k"), "up", "Up", "Move"),
    Action("down", ("down", "j"), "down", "Down", "Move"),
    Action("left", ("left",), "left", "Go to the card on the left", "Move", frozenset({"map"})),
    Action("right", ("right",), "right", "Go to the card on the right", "Move", frozenset({"map"})),
    Action("page_up", ("pageup", "ctrl+b"), "page up", "One page up", "Move"),
    Action("page_down", ("pagedown", "ctrl+f"), "page down", "One page down", "Move"),
    Action("first", ("g", "home"), "first", "Go to the first row", "Move"),
    Action("last", ("end", "G"), "last", "Go to the last row, and follow new events or log lines", "Move"),
    Action(
        "open", ("enter",), "open",
        "Open the row's details; a host has a page, and a service a description",
        "Move", VIEWS | PAGE, hint=16,
    ),
    Action(
        "everything", ("v",), "all",
        "Show hidden rows: open consoles, system units, routine events",
        "Look", PAGE | {"fleet", "daemons", "events"}, hint=30,
    ),
    Action(
        "engine", ("i",), "agent",
        "Switch between the host's page and the agent's internal state",
        "Look", PAGE, hint=26,
    ),
    Action(
        "page", ("H",), "host",
        "Open the page of the row's host; it shows its problems, its processes and who is logged in",
        "Look", ON_HOSTS - PAGE - CARDS, hint=41,
    ),
    Action(
        "log", ("l",), "log",
        "Show a service's log, a host's events, or a job's output; in Logs, show the host's journal",
        "Look", ON_HOSTS, hint=23,
    ),
    *(
        Action(f"view_{name}", TABS.get(name, ())[:1], view_title(name), f"Go to {view_title(name)}", "Move")
        for name in registry.VIEWS
    ),
    Action("next_tab", ("tab",), "next tab", "Go to the next tab", "Move"),
    Action("previous_tab", ("shift+tab",), "previous tab", "Go to the previous tab", "Move"),
    Action("back", ("-",), "back", "Go back to the previous view", "Move"),
    Action(
        "escape", ("escape",), "back",
        "Close the dialog or go back; further presses clear the filter, marks and messages",
        "Move", hint=5,
    ),
    Action(
        "filter", ("/",), "filter",
        "Filter the rows: words, /regex/, !not, column:value, column>n, tag.key=value",
        "Find", VIEWS, hint=29,
    ),
    Action(
        "search_all", ("L",), "search",
        "Search everywhere: events, failures, commands, alerts, services, logs, changes and specs of all hosts",
        "Find", hint=36,
    ),
    Action(
        "command", (":",), "go",
        "Type the name of a view, host or action, such as ports, timers, images or audit; Tab completes",
        "Find", hint=35,
    ),
    Action(
        "search", ("F",), "find",
        "Find text in the lines shown, newest first",
        "Find", frozenset({"logs"}), hint=32,
    ),
    Action("search_next", ("n",), "next match", "Go to the next newer match", "Find", frozenset({"logs"})),
    Action("search_back", ("N",), "prev match", "Go to the next older match", "Find", frozenset({"logs"})),
    Action(
        "level", ("v",), "level",
        "Show only warnings and errors, then only errors, then all lines",
        "Find", frozenset({"logs"}), hint=13,
    ),
    Action(
        "run_before", ("<",), "prev run",
        "Go to the end of the program's previous run",
        "Find", frozenset({"logs"}), hint=33,
    ),
    Action(
        "time", ("T",), "time",
        "Go to a time: 12:03, or 5m for five minutes ago",
        "Find", frozenset({"events", "logs"}), hint=34,
    ),
    Action("wrap", ("w",), "wrap", "Wrap or truncate long lines", "Look", frozenset({"logs"}), hint=14),
    Action("sort", ("s",), "sort", "Sort by the next column", "Find", LISTS),
    Action("sort_cpu", ("P",), "by CPU", "Sort by CPU use, highest first; press again to reverse", "Find", LOADS),
    Action("sort_mem", ("U",), "by memory", "Sort by memory use, highest first; press again to reverse", "Find", LOADS),
    Action("sort_turn", ("S",), "reverse", "Reverse the order", "Find", LISTS),
    Action(
        "columns", ("V",), "columns",
        "Choose the columns of this view and their order; the console remembers them",
        "Look", LISTS,
    ),
    Action("palette", ("ctrl+p",), "palette", "Find an action by its name and run it", "Find"),
    Action(
        "bookmark", ("b",), "bookmark",
        "Bookmark this view with its filter and order; press again to remove the bookmark",
        "Find", VIEWS,
    ),
    Action(
        "name_bookmark", ("B",), "name",
        "Bookmark this view with a name; open it with :NAME",
        "Find", VIEWS,
    ),
    Action(
        "follow", ("f",), "follow",
        "Follow new events or lines, or stop following",
        "Look", frozenset({"events", "logs"}), hint=12,
    ),
    Action(
        "scrub_back", ("[",), "back in time",
        "Go back to the previous change and show the fleet at that time",
        "Look", frozenset({"events"}), hint=13,
    ),
    Action(
        "scrub_on", ("]",), "forward",
        "Go forward to the next change",
        "Look", frozenset({"events"}), hint=14,
    ),
    Action(
        "span_more", ("[",), "longer",
        "Show load over a longer time: an hour, 6 hours, a day, a week, 30 days, a year",
        "Look", PAGE, hint=25,
    ),
    Action(
        "point_earlier", ("left",), "top services",
        "Go to the previous panel; in a chart, show the busiest services at an earlier time",
        "Look", PAGE, hint=39,
    ),
    Action(
        "point_later", ("right",), "panel",
        "Go to the next panel; in a chart, select a later time",
        "Look", PAGE, hint=14,
    ),
    Action("span_less", ("]",), "shorter", "Show load over a shorter time", "Look", PAGE),
    Action(
        "copy", ("y",), "copy",
        "Copy the name under the cursor to the clipboard (the terminal must support OSC 52)",
        "Look",
    ),
    Action("copy_row", ("Y",), "copy row", "Copy the whole row, or the whole page", "Look"),
    Action("spec", ("E",), "spec", "Show, edit or roll back the mesh's configuration (the spec)", "Look"),
    Action("specs", (), "all specs", "List the specs that were applied to the mesh, and what each changed", "Look"),
    Action("widen", (), "every mesh", "Show all meshes again, after starting with --mesh", "Look"),
    Action("export", ("e",), "export", "Save the rows shown to a file: CSV, JSON or text", "Look", VIEWS),
    Action("retry", ("f5",), "retry", "Reconnect to the agent now, or reload the page", "Look"),
    Action("help", ("?",), "help", "Show this help", "Look", hint=50),
    Action("pause", ("ctrl+z",), "pause", "Suspend the console and return to the shell; `fg` continues it", "Leave"),
    Action("quit", ("q",), "quit", "Quit the console; Ctrl+C twice does the same", "Leave", hint=55),
)  # fmt: skip
SETUP_VERBS = {
    "add_check": "apply",
    "suggest_checks": "apply",
    "pause_check": "apply",
    "remove_check": "apply",
    "ignore": "apply",
    "add_contact": "add_contact",
    "test_contact": None,
}
"""Actions of `tui.console.setup`, which concern a whole mesh, with the operation that each ends in."""
ESSENTIAL = (
    "up", "down", "open", "escape", "command", "help", "quit", "op_drain", "op_update", "op_resume", "op_kill",
)  # fmt: skip
"""Actions that don't give up their default keys to the user's bindings of other actions."""
COMMON_ROW_ACTIONS = (
    "op_restart", "op_stop", "op_start", "op_reload", "op_enable", "op_disable", "op_stop_process",
    "op_ack", "op_silence", "op_job_pause", "op_job_resume", "op_job_retry",
    "op_job_cancel", "images_update", "images_rollback", "images_refresh", "patches_refresh", "test_contact",
    "revive", "log", "shell", "patch", "reboot", "run", "silence", "open", "op_drain",
    "pause_check", "remove_check", "add_check", "suggest_checks", "ignore", "add_contact", "page",
)  # fmt: skip
"""The actions that a row's menu lists above "Advanced", in this order."""
FOR_DAEMONS = (
    "op_cordon", "op_uncordon", "op_restart_daemons", "op_clear_avoid", "op_drop_replicas", "op_invalidate_placement",
    "spawn",
)  # fmt: skip
"""The actions that menu and palette list last, unless the mesh has daemons or stored files."""
VIEW_ACTIONS = ("add_check", "suggest_checks", "add_contact", "spawn", "filter", "export", "help")
"""The actions that the menu offers even if no row is selected."""
NEED_A_ROW = (
    "open", "log", "page", "shell", "mark", "mark_all", "copy", "copy_row", "images_refresh", "patches_refresh",
)  # fmt: skip
"""The actions that are refused while no row is selected. Operations have their own messages."""
BASIC_ACTIONS = (
    "open", "escape", "menu", "log", "shell", "mark", "filter", "search_all", "command", "next_tab", "quit",
)  # fmt: skip
"""The actions that the help lists first."""

KEY_SIGNS = {
    "space": "Space",
    "enter": "Enter",
    "escape": "Esc",
    "up": "↑",
    "down": "↓",
    "left": "←",
    "right": "→",
    "pageup": "PgUp",
    "pagedown": "PgDn",
    "home": "Home",
    "end": "End",
    "tab": "Tab",
    "shift+tab": "Shift+Tab",
}
_ASCII_SIGNS = {"up": "Up", "down": "Down", "left": "Left", "right": "Right"}


def key_sign(key: str, ascii_only: bool = False) -> str:
    """Returns the label for a keyboard key, as shown in the footer."""
    if key.startswith("ctrl+"):
        return f"Ctrl+{key[5:].upper()}"
    if ascii_only and key in _ASCII_SIGNS:
        return _ASCII_SIGNS[key]
    return KEY_SIGNS.get(key, key.upper() if len(key) > 1 else key)


def row_actions(actions: Iterable[Action]) -> list[Action]:
    """Returns the actions that apply to the selected row, the common ones first."""
    by_id = {action.id: action for action in actions if action.id != "menu"}
    common = [by_id.pop(name) for name in COMMON_ROW_ACTIONS if name in by_id]
    return common + [action for action in by_id.values() if action.group == "Act" and action.views]


class Keymap:
    """Maps keyboard keys to actions. A user's binding overrides a default one in the views where its action applies."""

    def __init__(self, remap: Mapping[str, str | Sequence[str]] = {}) -> None:
        """Creates the keymap. `remap` maps action ids to the keys that the user has configured.

        Raises LocalError if an action is unknown or a key is bound twice.
        """
        self._by_id = {action.id: action for action in ACTIONS}
        self._reserved = [self._by_id[name] for name in ESSENTIAL if name not in remap]
        self._by_view: dict[str, list[Action]] = {}
        for name, keys in remap.items():
            if name not in self._by_id:
                similar = get_close_matches(name, self._by_id, 1)
                hint = f"; did you mean {similar[0]!r}?" if similar else ""
                raise LocalError(f"keys: unknown action {name!r}{hint}")
            action = replace(self._by_id[name], keys=(keys,) if isinstance(keys, str) else tuple(keys))
            for key in action.keys:
                if other := self.reserved_by(key, action.views):
                    raise LocalError(
                        f"keys: {key!r} is bound to both {other.id} and {name}; rebind one of them"
                    )
            self.bind(action)

    @property
    def actions(self) -> list[Action]:
        return list(self._by_id.values())

    def reserved_by(self, key: str, views: frozenset[str] | None) -> Action | None:
        """Returns the action that prevents rebinding `key` in any of `views` (None means all views), or None.

        Such an action is either essential, like `quit`, or was bound to the key by the user.
        """
        for action in self._reserved:
            if key in action.keys and (views is None or any(map(action.works_in, views))):
                return action
        return None

    def bind(self, action: Action) -> None:
        """Adds or replaces an action, whose keys take precedence over the default keys."""
        self._by_id[action.id] = action
        self._reserved.append(action)
        self._by_view.clear()

    def keys_of(self, name: str, view: str | None = None) -> tuple[str, ...]:
        """Returns the keys that run an action in `view`, or by default in all its views."""
        action = self._by_id[name]
        if action in self._reserved:
            return action.keys
        views = action.views if view is None else frozenset({view})
        return tuple(key for key in action.keys if not self.reserved_by(key, views))

    def find(self, key: str, view: str) -> Action | None:
        return next((action for action in self.of(view) if key in action.keys), None)

    def by_id(self, name: str) -> Action:
        return self._by_id[name]

    def hints(self, view: str) -> list[Action]:
        """Returns the actions whose shortcuts a view's footer may show, most useful (lowest `Action.hint`) first."""
        omitted: set[str] = set()
        if view not in PAGE and view not in ("logs", "output"):
            omitted.add("escape")
        if view == "logs":  # the menu has these, and the footer needs its room for the filter and the search
            omitted |= {"open", "op_stop", "op_start", "shell", "log"}
        if view == "patches":  # leaves room for the key that patches
            omitted |= {"shell", "log"}
        actions = [
            action
            for action in self.of(view)
            if action.hint is not None and action.keys and action.id not in omitted
        ]
        return sorted(actions, key=lambda action: action.hint or 0)

    def of(self, view: str) -> list[Action]:
        """Returns the actions available in a view, each with its keys there, in the order of the help's sections."""
        if view not in self._by_view:
            found = [replace(a, keys=self.keys_of(a.id, view)) for a in self.actions if a.works_in(view)]
            self._by_view[view] = sorted(found, key=lambda a: GROUPS.index(a.group))
        return self._by_view[view]
