"""Tests that the selectors of a spec from 0.7.0 keep selecting the same hosts."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.migrations.spec_selectors import pin_on, pin_selectors, pin_when
from agent.spec.parser import read_spec
from agent.spec.placement import Candidate
from agent.spec.selector import read_selector
from agent.text.wildcards import matches_pattern
from discovery.errors import LocalError
from tests.agent.spec.test_selector import by_when

TAG_KEYS = ["zone", "k8s/role", "rack row", "zone:a kind"]
TAG_VALUES = ["a", "A", "New York", "x:1", "node:db", '"q"', "a tag.zone:b", "back\\slash é"]
HOSTS = [
    Candidate(number, name, kind, {key: value})
    for number, (name, kind) in enumerate([("web-1", "compute"), ("db", "gateway")], 1)
    for key in TAG_KEYS
    for value in TAG_VALUES
]
VALUES = {
    "kind": ["compute", "Compute", "g*", "compute tag.zone:a"],
    "node": ["web-1", "WEB-1", "web-*", "db", "db web-1"],
    **{f"tag.{key}": [*TAG_VALUES, "*", "New*"] for key in TAG_KEYS},
}


@st.composite
def conditions(draw):
    keys = draw(st.lists(st.sampled_from(list(VALUES)), min_size=1, max_size=3, unique=True))
    return {key: draw(st.lists(st.sampled_from(VALUES[key]), min_size=1, max_size=3)) for key in keys}


def matched_in_0_7(host, key, patterns):
    actual = {"kind": host.kind, "node": host.name}.get(key) or host.tags.get(key.removeprefix("tag."))
    return actual is not None and any(matches_pattern(pattern, actual) for pattern in patterns)


@given(conditions(), st.sampled_from([",", ", ", " , "]), st.sampled_from(["=", " = "]))
def test_on_selects_what_it_selected(conditions, comma, equals):
    text = comma.join(key + equals + comma.join(values) for key, values in conditions.items())
    expected = [host for host in HOSTS if all(matched_in_0_7(host, *each) for each in conditions.items())]
    assert list(filter(read_selector(pin_on(text)).matches, HOSTS)) == expected


@pytest.mark.parametrize(
    "text",
    ["", "all", "kind=compute,tag.zone=a,b", "node=a, b", "kind:compute !tag.zone=a", "tag.url=http://a"],
)
def test_on_with_the_same_meaning_is_unchanged(text):
    assert pin_on(text) == text


@pytest.mark.parametrize(
    ("when", "expected"),
    [
        ("fleet kind=compute,tag.role=db", {"web-1", "db-1"}),
        ("disks node=web-1,tag.role=db", {"web-1"}),
        ("fleet !kind=compute,tag.role=db", {"web-10", "spare"}),
        ("fleet name=web-1,kind=gateway", {"web-1"}),
        ("fleet tag.role=web,kind=compute", {"web-1"}),
        ("fleet node=*-1,tag.role=db", {"db-1"}),
    ],
)
def test_when_selects_what_it_selected(when, expected):
    assert by_when(pin_when(when)) == expected


SPEC = """\
# on = "kind=compute tag.zone=a"
route = [{on = 'tag.site=New York', to = ["phone"]}]

[[daemon]]
name = "web"
command = ["sh", "-c", 'on="kind=a b"']
on = "kind=compute tag.zone=a"  # a comment

[[alert]]
name = "hot"
when = '''fleet kind=compute,tag.zone=a cpu>80'''
"""


def test_only_the_selectors_of_a_spec_are_rewritten():
    pinned = pin_selectors(SPEC)
    assert [line for line in pinned.splitlines() if line not in SPEC.splitlines()] == [
        """route = [{on = 'tag.site="New York"', to = ["phone"]}]""",
        """on = 'kind="compute tag.zone=a"'  # a comment""",
        """when = 'fleet kind=compute,"tag.zone=a" cpu>80'""",
    ]
    assert tomllib.loads(pinned)["daemon"][0]["command"][2] == 'on="kind=a b"'


def test_spec_in_the_history_is_readable_with_a_selector_that_is_now_invalid():
    assert read_spec(SPEC, already_applied=True).route[0].on == 'tag.site="New York"'
    with pytest.raises(LocalError, match="quote spaces"):
        read_spec(SPEC)
