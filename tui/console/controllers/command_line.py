"""The `/` filter and the `:` command line, with completion and bookmarks."""

from dataclasses import replace
from functools import partial

from agent.views.events.logs import selected_sources, sources_locator
from agent.views.filters.locator import Locator, LocatorError
from agent.views.fleet.node_row import NodeRow
from agent.views.registry import VIEW_ALIASES, VIEWS, parse_locator, parse_typed, typed_column, typed_filter
from tui.console.context import ConsoleContext
from tui.console.controllers.bookmarks import BOOKMARK_NAME, Bookmarks
from tui.console.keymap import Action
from tui.console.messages import OpenPrompt, RunAction
from tui.console.navigator import Navigator
from tui.console.prompt import Prompt

ALIASES = {
    **VIEW_ALIASES,
    **dict.fromkeys(("q", "q!", "qa", "wq", "exit", "bye"), "quit"),
    **dict.fromkeys(("h", "aliases"), "help"),
}
"""Commands of k9s and vi, and the equivalent view or action."""

type Completion = tuple[str, str]
"""The completed text and its description."""


class CommandLine:
    """Creates the `/` and `:` prompts and executes their input, raising LocatorError for the prompt to display."""

    def __init__(self, ctx: ConsoleContext, navigator: Navigator) -> None:
        self.ctx = ctx
        self._navigator = navigator
        self._filter_history: list[str] = []
        self._command_history: list[str] = []
        self.bookmarks = Bookmarks(ctx.options.bookmarks)

    def open_first(self, text: str) -> None:
        """Opens the view and filter given on the console's command line, or shows why `text` is invalid."""
        try:
            locator = parse_typed(text, self._navigator.view_name)
            self.ctx.scope = locator.mesh or self.ctx.scope
            locator = replace(locator, mesh=self.ctx.scope)
            self._navigator.open(locator.view or "fleet", locator, remember=False)
        except LocatorError as error:
            self.ctx.show_status(f"{text!r}: {error.text} (at character {error.pos + 1})", "error")

    def filter_prompt(self) -> Prompt:
        """Returns the prompt for `/`, which filters while the user types and keeps the mesh and sort order."""
        view = self._navigator.current
        name = self._navigator.view_name
        previous = view.locator

        def apply(text: str) -> None:
            if text.split()[:1] == [name]:
                text = f"{name} {text}"  # otherwise the parser would take the search term for the view's name
            typed = parse_locator(text, name, by_title=True)
            view.set_locator(
                Locator(name, typed.terms, typed.sort or previous.sort, typed.mesh or previous.mesh)
            )

        previous_text = typed_filter(previous)
        if previous_text and previous_text not in self._filter_history:
            self._filter_history.append(previous_text)
        undo = partial(view.set_locator, previous)
        return Prompt("/", apply, self._filter_history, live=apply, undo=undo, complete=self._complete_filter)

    def command_prompt(self) -> Prompt:
        """Returns the `:` prompt, which accepts a view with an optional filter, a bookmark, a node name or an action."""
        return Prompt(":", self._submit, self._command_history, complete=self._complete_command)

    def _submit(self, text: str) -> None:
        typed = text.strip()
        if not typed:
            return
        expanded = self._expand(typed)
        try:
            self._execute(expanded)
        except LocatorError as error:
            position_in_typed = max(0, error.pos + len(typed) - len(expanded))
            raise LocatorError(position_in_typed, error.text) from error

    def _expand(self, text: str) -> str:
        """Expands a bookmark name or an alias in the typed text. Text that names a node is returned unchanged."""
        if self._find_node(text) is not None:
            return text
        if text in self.bookmarks.named:
            return self.bookmarks.named[text]
        first, _, rest = text.partition(" ")
        return f"{ALIASES.get(first, first)} {rest}".strip()

    def _execute(self, text: str) -> None:
        action = self._find_action(text)
        if action is not None and text not in VIEWS:
            self.ctx.post(RunAction(action.id))
            return
        first, *arguments = text.split()
        if first == "logs" and self._are_log_sources(arguments):
            self._navigator.open("logs", sources_locator(arguments))
            return
        names_view = first in VIEWS
        if not names_view and any(action.verb == first for action in self.ctx.keymap.actions):
            raise LocatorError(
                len(first),
                f"{first} acts on the marked rows or the row under the cursor: type it without a name",
            )
        self._navigate(text, names_view)

    def _navigate(self, text: str, names_view: bool) -> None:
        """Opens the view, filter or node that `text` names. Raises LocatorError if nothing matches."""
        # The Output view has no filter, so a filter typed there applies to Fleet.
        default_view = self._navigator.view_name if self._navigator.view_name in VIEWS else "fleet"
        locator = parse_locator(text, default_view, by_title=True)
        has_filter_syntax = locator.sort or locator.mesh or any(term.kind != "word" for term in locator.terms)
        if names_view or has_filter_syntax:
            self._navigator.open(locator.view or default_view, locator)
            return
        node = self._find_node(text)
        if node is None:
            raise LocatorError(0, "no view, action or host has this name; / filters the rows")
        self._navigator.open_node(node.id)

    def _find_action(self, text: str) -> Action | None:
        """Finds an action by id, verb or label. Prefers actions of the current view, then ids and verbs over labels."""
        spellings = {text, text.replace(" ", "_").replace("-", "_")}
        scope = self._navigator.current.scope()

        def rank(action: Action) -> tuple[bool, bool]:
            return action.works_in(scope), bool(spellings & {action.id, action.verb})

        actions = self.ctx.keymap.actions
        matches = [action for action in actions if spellings & {action.id, action.verb, action.label}]
        return max(matches, key=rank, default=None)

    def _find_node(self, name_or_id: str) -> NodeRow | None:
        return next((row for row in self.ctx.fleet.rows.values() if name_or_id in (row.name, row.id)), None)

    def _are_log_sources(self, arguments: list[str]) -> bool:
        """Returns True if all arguments have the form HOST, HOST/SERVICE or HOST:PATH."""
        node_names = {row.name for row in self.ctx.fleet.rows.values()}
        sources = selected_sources(sources_locator(arguments)) if arguments else []
        return bool(sources) and all(source.partition("/")[0] in node_names for source in sources)

    # -- completion

    def _filter_terms(self) -> list[Completion]:
        terms = []
        spec = VIEWS.get(self._navigator.view_name)
        if spec is not None:
            names = {key: typed_column(key, spec.name) for key in spec.schema}
            terms += [(f"{names[column.key]}:", column.about) for column in (*spec.columns, *spec.hidden)]
            terms += [(f"sort:{names[column.key]}", f"sort by {column.about}") for column in spec.columns]
        terms += [(f"@{mesh}", "this mesh only") for mesh in self.ctx.fleet.meshes()]
        return terms

    def _complete_filter(self, text: str) -> list[Completion]:
        start, space, prefix = text.rpartition(" ")
        if not prefix:
            return []
        return [
            (start + space + term, about) for term, about in self._filter_terms() if term.startswith(prefix)
        ]

    def _complete_command(self, text: str) -> list[Completion]:
        start, _, prefix = text.rpartition(" ")
        if start.strip():
            return self._complete_filter(text)
        candidates = [(name, f"the {spec.title} view") for name, spec in VIEWS.items()]
        candidates += [(name, f"bookmark: {locator}") for name, locator in self.bookmarks.named.items()]
        candidates += [(locator, "bookmark") for locator in self.bookmarks.plain]
        actions = self.ctx.keymap.of(self._navigator.current.scope())
        candidates += [(action.id, action.about) for action in actions if action.group != "Move"]
        if prefix:
            candidates += [(row.name, f"{row.label} {row.kind}") for row in self.ctx.fleet.rows.values()]
            candidates += self._filter_terms()
        return [(name, about) for name, about in candidates if name.startswith(prefix)]

    # -- bookmarks

    def bookmark(self) -> None:
        """Adds or removes a bookmark for the current view with its filter and sort order."""
        locator = self._navigator.current.whole_locator().text()
        result = self.bookmarks.toggle(locator)
        self.ctx.show_status(f"{result}: {locator}   (: and Tab lists them)")

    def name_bookmark(self) -> None:
        """Prompts for a name, and bookmarks the current view so that typing `:NAME` opens it."""
        locator = self._navigator.current.whole_locator().text()

        def save(text: str) -> None:
            name = text.strip()
            if not name:
                return
            if not BOOKMARK_NAME.fullmatch(name) or name in VIEWS or name in ALIASES:
                raise LocatorError(0, "not a valid name: use a-z, 0-9, - and _, and not the name of a view")
            result = self.bookmarks.toggle_named(name, locator)
            self.ctx.show_status(f"{result}: {name} = {locator}")

        self.ctx.post(OpenPrompt(Prompt("name of this view: ", save)))
