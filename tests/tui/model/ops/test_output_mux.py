"""Tests of output from many hosts at once: the order of the hosts, the one that differs, and harmless terminal
sequences."""

import pytest

from tui.model.ops.output_mux import SILENT_S, TURN_S, HostOutput, OutputMux, clean_lines, summary


def outputs(*names: str) -> list[HostOutput]:
    return [HostOutput(name) for name in names]


def text_from(voice: HostOutput) -> str:
    return "".join(text for _, text in voice.take())


def test_output_of_a_host_is_shown_until_it_ends() -> None:
    a, b = all_ = outputs("a", "b")
    floor = OutputMux()
    assert floor.choose(all_, 0.0) is None
    a.feed("out", b"one\n", 0.0)
    b.feed("out", b"two\n", 0.1)
    assert floor.choose(all_, 0.1) is a and text_from(a) == "one\n"
    b.end("exit 0", True, 0.2)
    a.feed("out", b"more\n", 0.3)
    assert floor.choose(all_, 0.3) is a and text_from(a) == "more\n"
    a.end("exit 0", True, 0.3)
    assert floor.choose(all_, 0.3) is a and text_from(a) == ""
    assert floor.choose(all_, 0.3) is b and text_from(b) == "two\n"
    assert floor.choose(all_, 0.3) is None


def test_silent_host_does_not_delay_others() -> None:
    a, b = all_ = outputs("a", "b")
    floor = OutputMux()
    a.feed("out", b"one\n", 0.0)
    assert floor.choose(all_, 0.0) is a and text_from(a)
    b.end("exit 0", True, 0.1)
    assert floor.choose(all_, 0.1) is a
    assert floor.choose(all_, 0.1 + SILENT_S) is b


def test_endless_output_gives_way_to_the_next_host() -> None:
    a, b = all_ = outputs("a", "b")
    floor = OutputMux()
    b.end("exit 0", True, 0.0)
    now = 0.0
    a.feed("out", b"y\n", -1.0)
    floor.shown = a
    while floor.choose(all_, now) is a:
        assert now < TURN_S + 1
        text_from(a)
        now += 0.1
        a.feed("out", b"y\n", now)
    assert now >= TURN_S


def test_host_that_differs_from_the_rest_is_named_with_the_first_line_that_does() -> None:
    a, b, c, d, e = all_ = outputs("a", "b", "c", "d", "e")
    for voice in (a, b, c):
        voice.feed("out", b"Linux\n6.1\n", 0.0)
        voice.end("exit 0", True, 0.0)
    d.feed("out", b"Linux\n5.10\n", 0.0)
    d.end("exit 0", True, 0.0)
    e.end("exit 1", False, 0.0)
    assert summary(all_) == [
        "3 hosts had the same output, others differ:",
        "  d: 5.10 (the rest: 6.1)",
        "4 of 5 hosts: exit 0",
        "e: exit 1",
    ]
    assert summary([a, b, c]) == ["3 hosts: exit 0"]
    assert summary([e]) == []
    f, g = outputs("f", "g")
    for lost in (f, g):
        lost.end("unreachable", False, 0.0, f"{lost.name} is behind NAT")
    assert summary([f, a]) == ["1 of 2 hosts: exit 0", "f: unreachable"]
    assert summary([f, g, a]) == ["2 of 3 hosts: unreachable (f, g)", "a: exit 0"]
    assert summary([a, e, *outputs("f", "g")]) == [
        "2 of 4 hosts: interrupted and stopped",
        "a: exit 0",
        "e: exit 1",
    ]


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain\tand é\n", "plain\tand é\n"),
        ("\x1b[31mred\x1b[0m", "red"),
        ("\x1b]0;title\x07ok", "ok"),
        ("50 %\r100 %\r\n", "50 %\n100 %\n"),
        ("a\x08\x9b\u202eb\u200b", "ab"),
    ],
)
def test_host_output_has_no_escape_sequences(text: str, shown: str) -> None:
    assert clean_lines(text) == shown


def test_character_split_between_chunks_is_decoded() -> None:
    (a,) = outputs("a")
    for piece in (b"caf\xc3", b"\xa9"):
        a.feed("out", piece, 0.0)
    a.end("exit 0", True, 0.0)
    assert text_from(a) == "café"
