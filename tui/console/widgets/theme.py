"""Themes: the style of each text role, for our widgets and as CSS variables for Textual's.

A role names what a piece of text is, such as `soft`, `dead` or `cpu`. `ROLE+bold` is its bold form, and `cpu:0` to
`cpu:7` are the shades of a metric's chart.
"""

import os
from dataclasses import dataclass, field

from rich.color import Color as RichColor
from rich.console import Console
from rich.segment import Segment
from rich.style import Style
from textual.color import Color
from textual.content import Content
from textual.theme import Theme as TextualTheme

from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.drawing.spans import Line
from tui.console.widgets import palettes
from tui.model.charts.meters import METRICS, SHADES

_ALIASES = {
    "alive": "ok",
    "degraded": "warn",
    "draining": "accent",
    "dead": "error",
    "problem": "error",
    "joining": "text",
    "leaving": "soft",
    "unseen": "soft",
    "title": "name",
    "hot": "name",
    "name-cursor": "name",
    "head": "soft",
    "key": "accent",
    "info": "accent",
    "focus": "accent",
    "spark": "cpu",
    "load-warm": "warn",
    "load-high": "error",
}
"""Roles that have the colour of another role."""
_BOLD = frozenset({"name", "hot", "title", "accent", "key", "name-cursor", "tab"})
_INVERTED = frozenset({"caret", "tab"})
_FAINT = frozenset({"dim", "soft", "track"})
_ON_CURSOR = {"dim": "soft", "track": "dim"}
"""Replacements for the roles that have too little contrast on the selected row."""
_GRADIENT_FADE = 0.42
"""How far the bottom of a chart fades into the background."""
_LIGHT_BACKGROUNDS = ("7", "15")
"""Background colours in COLORFGBG that mean a light terminal."""


@dataclass
class Theme:
    """A colour palette and a set of glyphs.

    `grounds` has the background colours. If it is empty, the terminal's own colours and background are used.
    """

    name: str
    dark: bool = True
    colours: dict[str, str] = field(default_factory=dict)
    grounds: dict[str, str] = field(default_factory=dict)
    glyphs: Glyphs = UNICODE
    _cache: dict[tuple[str, str], Style] = field(default_factory=dict, repr=False)

    @property
    def native(self) -> bool:
        """True if the terminal's own colours are used, which Textual must not convert."""
        return not self.grounds

    def style(self, role: str, ground: str = "base") -> Style:
        """Returns the style for a text role, such as `warn`, on the background named `ground`.

        An unknown role is styled as plain text.
        """
        style = self._cache.get((role, ground))
        if style is None:
            style = self._build_style(role, ground)
            self._cache[role, ground] = style
        return style

    def segment(self, text: str, role: str, ground: str = "base") -> Segment:
        """Returns `text` as a Rich segment, styled for `role` (such as `warn`) on the background named `ground`."""
        return Segment(text, self.style(role, ground))

    def content(self, line: Line) -> Content:
        """Converts a styled line to `Content` for a built-in Textual widget, keeping its background. Ignores markup."""
        return Content.assemble(*((text, self._content_style(role)) for text, role in line))

    def css_colour(self, role: str) -> str:
        """Returns the colour of a text role, such as `warn`, as a value for Textual's CSS."""
        colour = self._colour(role.removesuffix("+bold"))
        return f"ansi_{colour}" if self.native else colour

    def _content_style(self, role: str) -> str:
        if role in _INVERTED:
            return f"{self.css_colour('accent')} reverse"
        style = self.style(role)
        attributes = [name for name in ("bold", "dim") if getattr(style, name)]
        return " ".join([self.css_colour(role), *attributes])

    def _colour(self, role: str) -> str:
        unshaded = role.partition(":")[0]
        for name in (role, _ALIASES.get(unshaded, unshaded), "text"):
            if name in self.colours:
                return self.colours[name]
        return "default"

    def _build_style(self, role: str, ground: str) -> Style:
        if role.endswith("@cursor"):  # selects only a part of a line
            return self._build_style(role.removesuffix("@cursor"), "cursor")
        bold = role in _BOLD or role.endswith("+bold")
        role = role.removesuffix("+bold")
        if self.native:
            return self._native_style(role, ground, bold)
        if role in _INVERTED:
            return Style(color=self.grounds["base"], bgcolor=self.colours["accent"], bold=bold or None)
        if ground == "cursor":
            role = _ON_CURSOR.get(role, role)
        background = self.grounds.get(ground, self.grounds["base"])
        return Style(color=self._colour(role), bgcolor=background, bold=bold or None)

    def _native_style(self, role: str, ground: str, bold: bool) -> Style:
        is_error = _ALIASES.get(role, role) == "error"
        weight = Style(bold=bold or is_error or None)
        if ground in ("cursor", "banner") or role in _INVERTED:
            # Reversed colours and dim text would give the line a patchy background.
            return weight + Style(reverse=True)
        return weight + Style(color=self._colour(role), dim=role in _FAINT or role == "head" or None)

    def textual_theme(self) -> TextualTheme:
        """Converts this theme to a Textual theme, for Textual's built-in widgets.

        The result defines a CSS variable for each text role and background, such as `$qd-warn`.
        """
        colours = {role: self.css_colour(role) for role in (*palettes.FOREGROUNDS, *_ALIASES)}
        colours |= {ground: self.grounds.get(ground, "ansi_default") for ground in palettes.BACKGROUNDS}
        variables = {f"qd-{name}": colour for name, colour in colours.items()}
        for name, stock_variables in _STOCK_VARIABLES.items():
            variables |= dict.fromkeys(stock_variables, colours[name])
        if self.native:
            variables |= _NATIVE_VARIABLES
        return TextualTheme(
            name=f"quarterdeck-{self.name}",
            primary=colours["accent"],
            warning=colours["warn"],
            error=colours["error"],
            success=colours["ok"],
            foreground=colours["text"],
            background=colours["base"],
            surface=colours["panel"],
            panel=colours["bar"],
            dark=self.dark,
            ansi=self.native,
            variables=variables,
        )


_STOCK_VARIABLES = {
    "text": ("text", "foreground", "block-cursor-blurred-foreground"),
    "name": ("block-cursor-foreground",),
    "soft": ("text-muted", "foreground-muted", "scrollbar-hover"),
    "dim": ("text-disabled", "foreground-disabled"),
    "frame": ("border-blurred", "scrollbar"),
    "accent": ("primary", "accent", "border", "scrollbar-active", "input-cursor-background"),
    "base": (
        "background",
        "button-color-foreground",
        "scrollbar-background",
        "scrollbar-background-hover",
        "scrollbar-background-active",
        "scrollbar-corner-color",
    ),
    "panel": ("surface",),
    "bar": ("panel", "block-hover-background"),
    "cursor": ("block-cursor-background", "block-cursor-blurred-background", "input-selection-background"),
}
"""Textual's CSS variables that take each of our colours. Textual would derive blends that aren't in the palette."""
_NATIVE_VARIABLES = {
    "ansi-background": "ansi_default",
    "ansi-foreground": "ansi_default",
    "input-cursor-background": "ansi_default",
    "block-cursor-text-style": "reverse",
    "block-cursor-blurred-text-style": "reverse",
}


def _true_colour_theme(name: str) -> Theme:
    colours = {role: getattr(colour, name) for role, colour in palettes.FOREGROUNDS.items()}
    grounds = {ground: getattr(colour, name) for ground, colour in palettes.BACKGROUNDS.items()}
    background = Color.parse(grounds["base"])
    for metric in METRICS:
        for shade in range(SHADES):
            fade = _GRADIENT_FADE * (1 - shade / (SHADES - 1))
            colours[f"{metric}:{shade}"] = Color.parse(colours[metric]).blend(background, fade).hex
    return Theme(name, name == "dark", colours, grounds)


def _indexed_theme(name: str, gradients: dict[str, tuple[int, int, int]]) -> Theme:
    def rgb(index: int) -> str:
        return RichColor.from_ansi(index).get_truecolor().hex

    colours = {role: rgb(getattr(colour, name)) for role, colour in palettes.FOREGROUNDS.items()}
    grounds = {ground: rgb(getattr(colour, name)) for ground, colour in palettes.BACKGROUNDS.items()}
    for metric, gradient in gradients.items():
        for shade in range(SHADES):
            colours[f"{metric}:{shade}"] = rgb(gradient[shade * len(gradient) // SHADES])
    return Theme(name, name == "dark_256", colours, grounds)


DARK = _true_colour_theme("dark")
LIGHT = _true_colour_theme("light")
DARK_256 = _indexed_theme("dark_256", palettes.GRADIENTS_DARK_256)
LIGHT_256 = _indexed_theme("light_256", palettes.GRADIENTS_LIGHT_256)
BASIC = Theme("basic", colours=palettes.ANSI_COLOURS)
PLAIN = Theme("plain")
"""No colour: only bold, dim and reverse."""


def choose(wanted: str = "auto") -> Theme:
    """Returns the theme for `auto`, `dark`, `light`, `basic` or `plain`, within what the terminal can show.

    NO_COLOR overrides the setting. `auto` reads COLORFGBG and defaults to dark."""
    if os.environ.get("NO_COLOR") or wanted == "plain":
        return PLAIN
    colour_system = Console().color_system
    if wanted == "basic" or colour_system == "standard":
        return BASIC
    terminal_is_light = os.environ.get("COLORFGBG", "").rpartition(";")[2] in _LIGHT_BACKGROUNDS
    light = wanted == "light" or (wanted == "auto" and terminal_is_light)
    if colour_system == "256":
        return LIGHT_256 if light else DARK_256
    return LIGHT if light else DARK
