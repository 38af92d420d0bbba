"""Tests the parsing of image references."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.images.reference import ImageReference, parse_reference

DIGEST = "sha256:" + "a" * 64


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("postgres", ("docker.io", "library/postgres", "latest")),
        ("postgres:16.1", ("docker.io", "library/postgres", "16.1")),
        ("index.docker.io/postgres", ("docker.io", "library/postgres", "latest")),
        ("team/app", ("docker.io", "team/app", "latest")),
        ("localhost/app", ("localhost", "app", "latest")),
        ("nas:5000/a/b:v1", ("nas:5000", "a/b", "v1")),
        ("[::1]:5000/app", ("[::1]:5000", "app", "latest")),
        (f"registry.example/app:1@{DIGEST}", ("registry.example", "app", "1", DIGEST)),
    ],
)
def test_reference_gets_dockers_defaults(text, expected):
    assert parse_reference(text) == ImageReference(*expected)


@pytest.mark.parametrize(
    "text", ["", DIGEST, "a" * 64, "app:", "app@1", "-app", "a/../b", "a b", "a?b", "a\n"]
)
def test_ids_and_invalid_text_are_no_references(text):
    assert parse_reference(text) is None


@given(st.text("aB1./:-_", max_size=12))
def test_normalized_reference_parses_to_itself(text):
    reference = parse_reference(text)
    assert reference is None or parse_reference(reference.tagged) == reference
