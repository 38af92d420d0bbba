"""Tests that bytes from a terminal become the right keys, even if they arrive late or in pieces."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from textual import events

from tui.console.terminal.driver import BlindKey, Keyboard
from tui.model.user_input.keystream import ESCAPE_S, LATE_S, KeyStream, Piece

SEQUENCES = [
    *(f"\x1b[{end}" for end in "ABCDHFZIO"),
    *(f"\x1bO{end}" for end in "ABCDHFPQRS"),
    *("\x1b[1;5A", "\x1b[1;2R", "\x1b[5~", "\x1b[24;2~", "\x1b[[A", "\x1b[97;;97u", "\x1b[27u"),
    *("\x1b[<35;10;5M", "\x1b[<0;120;45m", "\x1b[32;10;5M", "\x1b[M !!", "\x1b[12;40R"),
    *("\x1b[?2026;2$y", "\x1b[?62;1;4c", "\x1b[48;24;80;480;800t"),
    *("\x1b]11;rgb:1c1c/dada/c3c3\x07", "\x1b]11;rgb:1c1c/dada/c3c3\x1b\\"),
    *("\x1bP>|XTerm(379)\x1b\\", "\x1b_Gi=31;OK\x1b\\"),
]
PASTE = "\x1b[200~Xq\r\x1b[Ad\x1b[201~"
pauses = st.sampled_from([0.0, 0.001, ESCAPE_S / 2, ESCAPE_S, 0.12, LATE_S - 0.01])


def feed_parts(stream: KeyStream, parts: list[tuple[float, bytes]]) -> list[Piece]:
    """Feeds parts to the stream, each after its pause. Timers that expire during a pause run."""
    now, found = 100.0, []
    for pause, part in [*parts, (10.0, b"")]:
        now += pause
        if stream.due_s is not None and stream.due_s <= now:
            found += stream.tick(stream.due_s)
        if part:
            found += stream.feed(part, now)
    return found


def cut_bytes(data: bytes, draw: st.DrawFn, waits: st.SearchStrategy[float]) -> list[tuple[float, bytes]]:
    """Cuts the bytes into pieces with pauses between them."""
    at = sorted(draw(st.sets(st.integers(1, len(data) - 1), max_size=len(data) - 1)))
    return [(draw(waits), data[a:b]) for a, b in zip([0, *at], [*at, len(data)], strict=True)]


@given(st.data())
def test_sequences_in_pieces_are_never_keys(data: st.DataObject) -> None:
    sent = data.draw(st.lists(st.sampled_from([*SEQUENCES, PASTE]), min_size=1, max_size=4))
    found = feed_parts(KeyStream(), cut_bytes("".join(sent).encode(), data.draw, pauses))
    typed = {piece.text for piece in found if piece.kind == "typed"}
    assert typed <= {"\x1b"}, "at most an Esc whose rest came too late"
    whole = [piece.text for piece in found if piece.kind != "typed"]
    assert whole == ["Xq\r\x1b[Ad" if text == PASTE else text for text in sent]


@given(st.data(), st.sampled_from(SEQUENCES[:26]))
def test_sequence_however_late_its_pieces_gives_no_letter(data: st.DataObject, sent: str) -> None:
    found = feed_parts(
        KeyStream(), cut_bytes(sent.encode(), data.draw, st.sampled_from([0.0, 0.1, 1.0, 60.0]))
    )
    assert found[-1] == Piece("sequence", sent)
    assert not [piece for piece in found if piece.kind == "typed" and piece.text not in "\x1b[O0123456789"]


@given(st.data())
def test_keys_in_any_bursts_come_out_as_typed(data: st.DataObject) -> None:
    """After an Esc in the same burst, a byte is certainly a key only if no escape sequence begins with it."""
    one = st.sampled_from(["\x1b", *"adX4q:/ é漢\r\t\x7f\x03"])
    typed = data.draw(st.lists(one, min_size=2, max_size=12))
    found = feed_parts(
        KeyStream(), cut_bytes("".join(typed).encode(), data.draw, st.sampled_from([0.0, 0.01, 0.2, 5.0]))
    )
    assert found == [Piece("typed", text) for text in typed]


@pytest.mark.parametrize("after", ["[", "]", "[1", "[[", "[[[", "[f", "[q", "[4", "]4"])
def test_keys_typed_at_leisure_after_esc_all_act(after: str) -> None:
    parts = [(1.0, key.encode()) for key in "\x1b" + after]
    assert feed_parts(KeyStream(), parts) == [Piece("typed", key) for key in "\x1b" + after]


def test_single_esc_acts_after_its_delay() -> None:
    stream = KeyStream()
    assert stream.feed(b"\x1b", 5.0) == [] and stream.due_s == 5.0 + ESCAPE_S
    assert stream.tick(5.0 + ESCAPE_S) == [Piece("typed", "\x1b")]
    assert stream.due_s is None


def test_invalid_utf8_does_not_stop_the_keystream() -> None:
    assert feed_parts(KeyStream(), [(0, b"\xe9a"), (1, b"b")])[-1] == Piece("typed", "b")


def test_letters_of_a_terminal_that_is_not_utf8_are_read_in_its_encoding() -> None:
    typed = KeyStream("latin-1").feed(b"\xe9\x1b[200~\xfc\x1b[201~", 0.0)
    assert typed == [Piece("typed", "é"), Piece("pasted", "ü")]


def typed_keys(*parts: bytes) -> list[tuple[str, bool]]:
    """Returns (key, true if it came directly after an Esc) for bursts that are a second apart."""
    keyboard, found = Keyboard(), []
    for at, part in enumerate(parts):
        found += [*keyboard.feed(part, at), *keyboard.tick(at + 0.9)]
    return [(each.key, isinstance(each, BlindKey)) for each in found if isinstance(each, events.Key)]


def test_keyboard_names_keys_as_textual_does() -> None:
    assert typed_keys(b"d\x1b[A\x1bOB\x1b[5~\x1b[Z\x03\r ") == [
        (key, False) for key in ("d", "up", "down", "pageup", "shift+tab", "ctrl+c", "enter", "space")
    ]


def test_keyboard_marks_what_follows_esc_in_its_burst_only() -> None:
    assert typed_keys(b"\x1bc\r", b"\r") == [
        ("escape", False),
        ("c", True),
        ("enter", True),
        ("enter", False),
    ]


def test_keyboard_marks_it_too_where_a_terminal_sends_every_key_as_a_sequence() -> None:
    assert typed_keys(b"\x1b[27u\x1b[13u") == [("escape", False), ("enter", True)]


def test_keyboard_goes_on_after_a_sequence_that_textual_does_not_know() -> None:
    assert typed_keys(b"\x1b[?62;1;4cd\x1b[A") == [("d", False), ("up", False)]


def test_keyboard_gives_mouse_focus_and_paste_as_messages() -> None:
    found = Keyboard().feed(b"\x1b[<0;3;4M\x1b[I\x1b[200~Xd\x00\r\x1b[201~", 0.0)
    assert [type(each) for each in found] == [events.MouseDown, events.AppFocus, events.Paste]
    assert isinstance(found[2], events.Paste) and found[2].text == "Xd\r"
