"""The confirmation of an operation, with a live forecast of its effects."""

import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from agent.protocol.ops.op_args import REASON_MAX
from agent.text.quantities import YEAR_MS, duration_ms
from agent.text.safe_text import elide, pad, width
from agent.views.drawing.spans import Line
from tui.console.dialogs.base import Command
from tui.console.dialogs.controls import paragraph
from tui.console.dialogs.form import SHORT_FIELD, Field, FieldRow, Form
from tui.model.ops.blast_radius import Forecast, age_text
from tui.model.user_input.time_input import parse_start_ms

logger = logging.getLogger(__name__)

FORECAST_INTERVAL_S = 0.5
SORT_ABOVE_TARGETS = 8
"""With more targets than this, those with an unusual effect come first."""
MAX_LISTED_TARGETS = 200
START_FIELD = 20


def warning_lines(text: str, cells: int) -> list[Line]:
    return paragraph(text, cells, "warn+bold", [("! ", "warn+bold")])


def _target_lines(effects: Sequence[tuple[str, str]], cells: int) -> list[Line]:
    """Returns two columns of text: the name of each target, and the operation's predicted effect on that target."""
    if len(effects) > SORT_ABOVE_TARGETS:
        frequency = Counter(effect for _, effect in effects)
        effects = sorted(effects, key=lambda target: frequency[target[1]])
    listed = effects[:MAX_LISTED_TARGETS]
    longest = max((width(name) for name, _ in listed), default=0)
    name_cells = min(longest, max(12, cells // 2 - 1))
    lines: list[Line] = []
    for name, effect in listed:
        lead: Line = [(pad(elide(name, name_cells), name_cells + 2), "title")]
        lines += paragraph(effect, cells, lead=lead) or [lead]
    if len(effects) > len(listed):
        lines.append([(f"and {len(effects) - len(listed)} more", "soft")])
    return lines


def _check_reason(text: str) -> None:
    if len(text) > REASON_MAX:
        raise ValueError(f"the reason is too long: at most {REASON_MAX} characters")


def _parse_start(text: str) -> float:
    return parse_start_ms(text or "now", time.time() * 1000)


class Confirm(Form):
    """The dialog in which the user confirms an operation with Enter.

    For a risky operation, the user must first type the number of targets.
    """

    preferred_width = 88

    def __init__(
        self,
        make_forecast: Callable[[], Forecast],
        send: Callable[[float | None, str], None],
        hidden_targets: int = 0,
        deadline: str | None = None,
        max_deadline_ms: int = YEAR_MS,
        asks_reason: bool = False,
        alternatives: Sequence[Command] = (),
        is_complete: Callable[[], bool] = lambda: True,
        set_start: Callable[[float], None] | None = None,
    ) -> None:
        """Creates the dialog that confirms an operation.

        - `make_forecast` returns the operation's predicted effects. Sending is blocked until `is_complete` returns
          True.
        - `send` is called on confirmation, with the entered deadline in milliseconds and the entered reason.
        - `hidden_targets` is the number of targets whose rows the view's filter hides.
        - `deadline` is the initial text of the Deadline field. None omits the field.
        - `alternatives` are extra buttons, which close the dialog without calling `send`.
        - `set_start` adds the field From, and is called with its Unix time before `send`. The deadline is then a duration.
        """
        fields = []
        if deadline is not None:
            label = "Deadline" if set_start is None else "For"
            hint = "such as 30s, 5m, 2h, 1d"
            fields.append(
                Field(
                    "deadline", label, deadline, hint=hint, validate=self._parse_deadline, cells=SHORT_FIELD
                )
            )
        if set_start is not None:
            hint = "now, or a time such as 02:00 or 12-31 02:00"
            fields.append(
                Field("start", "From", placeholder="now", hint=hint, validate=_parse_start, cells=START_FIELD)
            )
        fields.append(Field("count", "", validate=self._check_count, cells=SHORT_FIELD))
        if asks_reason:
            placeholder = "optional, shown to other operators"
            fields.append(Field("reason", "Reason", placeholder=placeholder, validate=_check_reason))
        super().__init__("", fields, self._send_values)
        self.body.display = True
        self._make_forecast = make_forecast
        self._send = send
        self._set_start = set_start
        self._alternatives = [
            Command(key, label, partial(self.close_and_run, run)) for key, label, run in alternatives
        ]
        self._hidden_targets = hidden_targets
        self._max_deadline_ms = max_deadline_ms
        self._is_complete = is_complete
        self._shows_all_warnings = is_complete()
        self._has_early_enter = False
        self._has_discarded_enter = False
        self.forecast = make_forecast()
        self._forecast_at = time.monotonic()

    def commands(self) -> Sequence[Command]:
        return [
            Command("enter", "to confirm", self.submit),
            *self._alternatives,
            Command("escape", "to cancel", self.close),
        ]

    def submit(self) -> None:
        if self.forecast.refusal:
            logger.debug("ignoring Enter, because the operation has become impossible")
        elif self._shows_all_warnings:
            super().submit()
        else:
            logger.debug("deferring Enter, because a warning may still arrive")
            self._has_early_enter = True

    def handle_other_key(self, key: str, character: str | None) -> None:
        self._has_early_enter = False
        super().handle_other_key(key, character)

    def paste(self, text: str) -> None:
        self._has_early_enter = False
        super().paste(text)

    def _refresh_forecast(self) -> None:
        seen = self.forecast
        self._shows_all_warnings = self._is_complete()
        self.forecast = self._make_forecast()
        self._forecast_at = time.monotonic()
        if self._has_early_enter and self._shows_all_warnings:
            self._has_early_enter = False
            # Enter counts only for what the user has seen.
            if (self.forecast.warnings, self.forecast.count) == (seen.warnings, seen.count):
                self.call_later(self._submit_if_open)
            else:
                logger.debug("discarding the early Enter, because the forecast has changed")
                self._has_discarded_enter = True

    def _submit_if_open(self) -> None:
        if self.is_open:
            self.submit()

    def visible_fields(self) -> list[FieldRow]:
        return [row for name, row in self.fields.items() if name != "count" or self.forecast.must_type_count]

    def update_content(self) -> None:
        has_new_details = self._is_complete() and not self._shows_all_warnings
        if has_new_details or time.monotonic() - self._forecast_at >= FORECAST_INTERVAL_S:
            self._refresh_forecast()
        self.title = self.forecast.title
        self.fields["count"].label = f"Type {self.forecast.count} to confirm"
        self.set_class(self.forecast.danger, "-danger")
        super().update_content()

    def intro_lines(self, cells: int) -> list[Line]:
        forecast = self.forecast
        lines: list[Line] = []
        if not self._shows_all_warnings:
            lines += paragraph("Querying the hosts for warnings…", cells, "soft")
        if self._has_discarded_enter:
            lines += paragraph("Not sent: the forecast changed after you pressed Enter.", cells, "title")
        if forecast.refusal:
            lines += warning_lines(f"can't be sent now: {forecast.refusal}", cells)
        for warning in (*forecast.warnings, *forecast.left_out):
            lines += warning_lines(warning, cells)
        if self._hidden_targets:
            lines += warning_lines(
                f"{self._hidden_targets} of these are marked but hidden by the filter", cells
            )
        lines += paragraph(forecast.summary, cells)
        lines += paragraph(forecast.order_text, cells)
        lines += paragraph(forecast.mute_text, cells)
        path = f"Reached: {forecast.path_text}." if forecast.path_text else ""
        provenance = paragraph(f"{path} {age_text(forecast.data_age_ms)}".strip(), cells, "soft")
        targets = _target_lines(forecast.lines, cells)
        if forecast.count == 1:
            return [*lines, *targets, *provenance]
        # A long list of targets would push the data's age out of sight.
        return [*lines, *provenance, [], *targets]

    def _parse_deadline(self, text: str) -> float:
        try:
            deadline_ms = duration_ms(text, self._max_deadline_ms)
        except ValueError as error:
            raise ValueError(f"{text!r}: {error}") from error
        if deadline_ms <= 0:
            raise ValueError("a deadline of 0 leaves no time; enter a longer one")
        return deadline_ms

    def _check_count(self, text: str) -> None:
        if text == str(self.forecast.count):
            return
        row = self.fields["count"]
        if not text and row is not self.active_field:
            raise ValueError  # Enter in another field only moves the caret here
        row.input.clear()
        raise ValueError(f"not sent: type {self.forecast.count}, the number of targets")

    def _send_values(self, values: Mapping[str, str]) -> None:
        deadline_ms = self._parse_deadline(values["deadline"]) if "deadline" in values else None
        if self._set_start is not None and values["start"]:
            self._set_start(_parse_start(values["start"]))
        self._send(deadline_ms, values.get("reason", ""))
