"""What a valid spec most likely doesn't mean."""

import pytest

from agent.spec.lint import lint_spec
from agent.spec.parser import read_spec
from agent.text.quantities import parse_size
from agent.views.filters.row_filter import comparison_value
from agent.views.registry import parse_locator

WINDOW = '[[patch]]\nname = "w"\ntimezone = "UTC"\non = "node=*"\n'


def alert(when: str) -> str:
    return f"[[alert]]\nname = 'a'\nwhen = '{when}'\n"


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (alert("disks free<10 GB"), "`GB` would be searched for"),
        (alert("disks free < 10 G"), "without a space"),
        (alert("checks cert_left<30 days"), "`days`"),
        (alert("cpu>90 %"), "`%`"),
        (alert("disks state:full or state:hanging"), "with commas"),
        (alert("fleet mem>90 AND cpu>90"), "leave it out"),
        (WINDOW + 'schedule = "0 3 * * * *"', "opens 24 times a day"),
        (WINDOW + 'schedule = "* 0 3 * * sun"', "opens 60 times a day"),
    ],
)
def test_entry_that_cannot_do_what_it_was_written_for_is_a_grave_slip(text: str, cause: str) -> None:
    (grave,) = (finding.text for finding in lint_spec(read_spec(text)) if finding.is_error)
    assert cause in grave


@pytest.mark.parametrize(
    ("text", "meaning"),
    [
        (alert("disks free<10"), "free: 10 means 10 bytes"),
        (alert("checks cert_left<30"), "cert_left: 30 means 30 seconds"),
        (alert("fleet") + "for = 5", "`for`: 5 means 5 seconds"),
        (WINDOW + 'schedule = "@daily"\nwindow = "3"', "`window`: 3 means 3 seconds"),
        ('[[check]]\nname = "c"\nheartbeat = "0 3 * * * *"', "the first one is seconds"),
    ],
)
def test_figure_that_may_be_meant_otherwise_is_explained(text: str, meaning: str) -> None:
    (finding,) = lint_spec(read_spec(text))
    assert meaning in finding.text and not finding.is_error


@pytest.mark.parametrize(
    "text",
    [
        *map(
            alert,
            ('disks free<10G "GB" "or"', "fleet mem>90 rtt>100 android", "fleet name:web d", "disks free=0"),
        ),
        alert("fleet a or b") + "enabled = false",
        WINDOW + 'schedule = "0 0 3 * * sun"',
        WINDOW + 'schedule = "0 * * * *"',
    ],
)
def test_quoted_words_and_plain_entries_are_no_slips(text: str) -> None:
    assert not list(lint_spec(read_spec(text)))


@pytest.mark.parametrize("size", ["10G", "10GB", "10GiB", "10240MB"])
def test_size_means_the_same_with_each_spelling_of_its_unit(size: str) -> None:
    (term,) = parse_locator(f"disks free<{size.lower()}").terms
    assert comparison_value(term, "number") == parse_size(size) == 10 << 30
