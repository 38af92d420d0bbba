import tomllib

from hypothesis import given
from hypothesis import strategies as st

from agent.spec.parser import read_spec
from tui.model.spec.check_entries import Entry, UniqueNames, spec_text

URL = {"url": "https://shop.example.org/"}


def test_output_appended_to_a_spec_without_line_end_adds_its_checks():
    added = spec_text([Entry("shop", {**URL, "status": [200], "verify": False, "secrets": {"X.Key": "k"}})])
    old, new = read_spec('[[check]]\nname = "old"\nheartbeat = "1d"' + added).check
    assert (old.name, new.name) == ("old", "shop")
    assert (new.status, new.verify, new.secrets) == ([200], False, {"X.Key": "k"})
    assert added.startswith("# Add these checks to your spec")


def test_entry_that_is_off_shows_its_reason_and_works_once_uncommented():
    text = spec_text([Entry("shop", URL, ["from Shop"], off="it is paused"), Entry("db", {}, off="no URL")])
    assert tomllib.loads(text) == {}
    assert "# from Shop\n# Commented out: it is paused\n# [[check]]\n" in text
    assert text.endswith("\n\n# Left out: no URL\n")
    table = text[text.index("# [[check]]") : text.index("# Left out")]
    assert read_spec(table.replace("# ", "")).check[0].url == URL["url"]


@given(st.text(), st.booleans())
def test_any_text_stays_text(text, is_off):
    keys = {"body": text, "headers": {text: text}}
    written = spec_text([Entry("a", keys, [text], off=f"why {text}" if is_off else "")])
    assert tomllib.loads(written) == ({} if is_off else {"check": [{"name": "a", **keys}]})
    assert "\x1b" not in written


def test_names_are_plain_and_avoid_those_that_are_taken():
    names = UniqueNames(["shop"])
    wishes = ["Shop", "shop", "Büro / Straße 1", "日本", "_x.example.org"]
    assert list(map(names.new, wishes)) == ["shop-2", "shop-3", "buro-strasse-1", "check", "x.example.org"]


@given(st.text() | st.just("a" * 100))
def test_names_of_any_wish_are_valid_and_differ(wish):
    names = UniqueNames()
    assert len(read_spec(spec_text(Entry(names.new(wish), URL) for _ in range(3))).check) == 3
