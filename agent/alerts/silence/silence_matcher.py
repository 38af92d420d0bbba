"""Matches alerts against operators' silences. Pure."""

import logging
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from agent.alerts.collect.view_row import ViewRow
from agent.alerts.evaluate.matchers import FLEET_VIEWS
from agent.alerts.silence.alert_silence import silenced_alert
from agent.chain.admin.admin_state import Silence
from agent.spec.alert_rules import with_view
from agent.views.filters.locator import FindHost, Locator, Predicate, parse
from agent.views.filters.row_filter import compile_filter
from agent.views.registry import VIEWS, LocatorError, parse_locator
from discovery.time_units import DAY_MS
lazy from agent.views.lists.alerts import AlertRow

logger = logging.getLogger(__name__)

CLOCK_BACK_MS = DAY_MS


class SearchWords(NamedTuple):
    """A silence's filter that consists only of free text, such as `disk full`.

    Besides selecting nodes, such a filter mutes the alerts whose rule name and subject contain the text.
    """

    text: str

    def matches(self, name: str, subject: str) -> bool:
        return self.text in f"{name} {subject}".lower()


def search_words(locator: str) -> SearchWords | None:
    """Returns the search text of a silence's filter if it has only plain words, such as `disk full`; otherwise None."""
    try:
        terms = parse(with_view(locator), VIEWS).terms  # `disk > 90` may be an alert's name, too
    except LocatorError:
        return None
    if not terms or any(term.kind != "word" or term.negated for term in terms):
        return None
    return SearchWords(" ".join(term.value.lower() for term in terms))


class SilenceMatcher:
    """Matches alerts against one silence."""

    def __init__(self, silence: Silence, find_host: FindHost | None = None) -> None:
        self.until_ms = silence.until_ms
        self.by = silence.by
        self.locator = silence.locator
        self.alert_id = silenced_alert(silence.locator)
        """The id of the single alert that the silence targets, or None for a general filter."""
        self._view = ""
        """The view whose rows the filter tests; empty if there is no usable filter."""
        self._test: Predicate[ViewRow] | None = None
        """None matches every row."""
        self._words: SearchWords | None = None
        if self.alert_id is not None:
            return
        try:
            locator = parse_locator(with_view(silence.locator))
        except LocatorError:
            logger.debug("a silence's filter can't be parsed")
            return  # written by a later build, or invalid
        bare = Locator(
            None, locator.terms, mesh=locator.mesh, find_host=find_host, is_literal=silence.is_literal
        )
        view = "fleet" if locator.view in FLEET_VIEWS else str(locator.view)
        table = VIEWS[view].new_table()
        try:
            self._test = compile_filter(bare, table.schema, table.search, table.tags)
        except LocatorError:
            logger.debug("a silence's filter can't be compiled")
            return  # committed by a node that couldn't read the filter
        self._view = view
        if view == "fleet":
            self._words = search_words(silence.locator)

    def tests_rows_of(self, view: str) -> bool:
        return view == self._view

    def matches(
        self,
        name: str,
        subject: str,
        rows: Mapping[str, ViewRow | None],
        now: float,
        alert_id: str | None = None,
    ) -> bool:
        """Returns True if the silence applies to an alert of the rule `name`.

        `rows` has the alert's row and its node's row, by view. `alert_id` is None if the alert isn't firing yet.
        """
        if self.alert_id is not None:
            return self.alert_id == alert_id
        if self._words and self._words.matches(name, subject):
            return True
        row = rows.get(self._view)
        if self._view == "alerts":
            node = getattr(rows.get("fleet"), "name", None)
            about = {"id": alert_id, "name": name, "subject": subject, "node": node}
            about["node_id"] = getattr(rows.get("fleet"), "id", None)
            row = AlertRow(about, now)
        return row is not None and (self._test is None or self._test(row, now))


def active_silences(
    silences: Iterable[Silence], now_ms: int, find_host: FindHost | None = None
) -> list[SilenceMatcher]:
    """Returns matchers for the active silences. Setting the clock far back doesn't revive old silences."""
    return [
        SilenceMatcher(each, find_host)
        for each in silences
        if each.at_ms - CLOCK_BACK_MS < now_ms and each.is_active(now_ms)
    ]
