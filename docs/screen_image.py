"""Draws a terminal's screen as an image, cell by cell.

Blocks, lines and Braille dots are drawn as shapes, as good terminals do, so that they join without gaps.
"""

import functools
import sys

from PIL import Image, ImageDraw, ImageFont
from rich.cells import cell_len
from rich.color import Color
from rich.console import Console
from rich.style import Style
from rich.text import Text

type Rgb = tuple[int, int, int]

WIDTH = 10
HEIGHT = 20
FONT_SIZE = 16.6
FOREGROUND = (215, 220, 228)
BACKGROUND = (16, 20, 26)
BLOCKS = "▁▂▃▄▅▆▇█"
RECTANGLES = {
    "─": (0, 10, 9, 10),
    "│": (4, 0, 4, 19),
    "━": (0, 9, 9, 11),
    "╸": (0, 9, 4, 11),
    "╺": (5, 9, 9, 11),
}
CORNERS = {"╭": (4, 10, 40, 40), "╮": (-40, 10, 4, 40), "╰": (4, -40, 40, 10), "╯": (-40, -40, 4, 10)}
"""A rounded rectangle of which the cell shows one corner."""
BRAILLE_DOTS = ((0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2), (0, 3), (1, 3))
"""Column and row of each bit."""


@functools.cache
def load_font(bold: bool) -> ImageFont.FreeTypeFont:
    name = "DejaVuSansMono-Bold.ttf" if bold else "DejaVuSansMono.ttf"
    try:
        return ImageFont.truetype(name, FONT_SIZE)
    except OSError:
        sys.exit(f"screens: {name} is missing; on Debian: apt install fonts-dejavu-core")


def draw_screen(ansi: str, columns: int, rows: int) -> Image.Image:
    """Returns the image of text with ANSI colours."""
    image = Image.new("RGB", (columns * WIDTH, rows * HEIGHT), BACKGROUND)
    console = Console()
    for row, line in enumerate(Text.from_ansi(ansi).split(allow_blank=True)):
        column = 0
        for segment in line.render(console):
            for character in segment.text:
                image.paste(_draw_cell(character, segment.style or Style()), (column * WIDTH, row * HEIGHT))
                column += cell_len(character)
    return image


def _rgb(color: Color | None, default: Rgb) -> Rgb:
    return default if color is None or color.is_default else color.get_truecolor()


@functools.cache
def _draw_cell(character: str, style: Style) -> Image.Image:
    colors = [_rgb(style.color, FOREGROUND), _rgb(style.bgcolor, BACKGROUND)]
    foreground, background = reversed(colors) if style.reverse else colors
    cell = Image.new("RGB", (WIDTH * max(1, cell_len(character)), HEIGHT), background)
    draw = ImageDraw.Draw(cell)
    if character in BLOCKS:
        height = HEIGHT * (BLOCKS.index(character) + 1) // len(BLOCKS)
        draw.rectangle((0, HEIGHT - height, WIDTH, HEIGHT), foreground)
    elif character in RECTANGLES:
        draw.rectangle(RECTANGLES[character], foreground)
    elif character in CORNERS:
        draw.rounded_rectangle(CORNERS[character], radius=4, outline=foreground)
    elif "\u2800" <= character <= "\u28ff":
        for bit, (column, row) in enumerate(BRAILLE_DOTS):
            if ord(character) >> bit & 1:
                left = 1 + 5 * column
                top = 1 + 5 * row
                draw.rectangle((left, top, left + 2, top + 2), foreground)
    else:
        draw.text((0, 0), character, foreground, load_font(bool(style.bold)))
    return cell
