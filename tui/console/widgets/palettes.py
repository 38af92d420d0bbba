"""The console's colours.

Each metric has one hue. Red and yellow are reserved for problems, and no state is shown by colour alone. The 256-colour
palettes are picked by hand, because the nearest match turns the blue-grey backgrounds into black or teal.
"""

from typing import NamedTuple


class Colour(NamedTuple):
    """One colour in each palette: as RGB, and as an index into xterm's 256 colours."""

    dark: str
    light: str
    dark_256: int
    light_256: int


FOREGROUNDS = {
    "text": Colour("#d7dce4", "#232b36", 253, 235),
    "name": Colour("#e6ebf2", "#0f151d", 255, 233),
    "soft": Colour("#8590a2", "#5c6879", 245, 241),
    "dim": Colour("#687385", "#7f8a99", 242, 244),
    "frame": Colour("#3a4556", "#b9c2ce", 239, 250),
    "track": Colour("#3a4556", "#c9d1db", 239, 252),
    "accent": Colour("#7ab7ff", "#1563c4", 111, 26),
    "ok": Colour("#3ecf9a", "#087a58", 78, 29),
    "warn": Colour("#f2b84b", "#985f00", 221, 130),
    "error": Colour("#ff7058", "#c4321a", 203, 160),
    "updating": Colour("#e29ad4", "#9c3a8a", 176, 127),
    "cpu": Colour("#4fd1e0", "#08849a", 80, 31),
    "mem": Colour("#b79bff", "#7450d4", 141, 98),
    "disk": Colour("#7ab7ff", "#2b74d0", 111, 32),
    "net": Colour("#7ab7ff", "#2b74d0", 111, 32),
}
BACKGROUNDS = {
    "base": Colour("#10141a", "#fbfcfd", 233, 231),
    "bar": Colour("#1b222d", "#e8ecf2", 235, 255),
    "cursor": Colour("#22344a", "#dbe9fb", 237, 189),
    "panel": Colour("#171d26", "#f1f4f8", 234, 255),
    "banner": Colour("#3d2f12", "#fcebc6", 52, 230),
}
GRADIENTS_DARK_256 = {
    "cpu": (30, 37, 80),
    "mem": (97, 98, 141),
    "disk": (67, 68, 111),
    "net": (67, 68, 111),
}
"""Shades of each metric's chart, from the bottom to the top."""
GRADIENTS_LIGHT_256 = {
    "cpu": (74, 38, 31),
    "mem": (141, 98, 98),
    "disk": (75, 32, 32),
    "net": (75, 32, 32),
}
ANSI_COLOURS = {
    "accent": "cyan",
    "ok": "green",
    "warn": "yellow",
    "error": "red",
    "updating": "magenta",
    "cpu": "cyan",
    "mem": "magenta",
    "disk": "bright_blue",
    "net": "bright_blue",
}
"""For terminals with sixteen colours. There are no greys, because any of them could equal the background."""
