"""Maps the console's configuration actions (`keymap.SETUP_VERBS`), such as `add_check`, to their handlers."""

from collections.abc import Callable

from tui.console.setup import checks, contacts, ignore
from tui.console.setup.flow import SetupFlow

HANDLERS: dict[str, Callable[[SetupFlow], None]] = {
    "add_check": checks.add,
    "suggest_checks": checks.suggest,
    "pause_check": checks.toggle,
    "remove_check": checks.remove,
    "ignore": ignore.ignore,
    "add_contact": contacts.add,
    "test_contact": contacts.test,
}
