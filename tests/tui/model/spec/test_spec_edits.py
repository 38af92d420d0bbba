"""Tests that a small change to a spec touches only its own lines."""

import pytest

from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from discovery.errors import LocalError
from tui.model.spec.check_entries import Entry
from tui.model.spec.spec_edits import AddChecks, Ignore, RemoveCheck, SetCheckEnabled, SpecEdit, edited_text

SHOP = '[[check]]\nname = "shop"  # ours\nurl = "http://shop.test/"\n'
BLOG = '[[check]]\nname = "blog"\nurl = "http://blog.test/"\n'
CHAIN = '[[chain]]\nname = "shop"\n'
ADD_NEW = AddChecks([Entry("new", {"url": "http://new.test/", "contains": 'a "b"\n[[check]]'})])
LAYOUTS = {
    "interleaved": f"# top\n{SHOP}\n# the chain\n{CHAIN}\n# the blog\n{BLOG}# end\n",
    "crlf": f"{SHOP}\n{BLOG}".replace("\n", "\r\n"),
    "capitals": (SHOP + BLOG).replace("check", "Check").replace("name", "Name"),
    "indented and quoted": (SHOP + BLOG).replace("[[check]]", '  [[ "check" ]] # x').replace("url", "\turl"),
    "sub-table": f'{SHOP}[check.headers]\nAccept = "x"\n{BLOG}',
    "distant sub-table": f'{SHOP}{CHAIN}[check.headers]\nAccept = "x"\n{BLOG}',
    "dotted key": f'{SHOP}headers.Accept = "x"\n{BLOG}',
    "header in a string": f'{SHOP}contains = """\n[[check]]\n\n# no comment"""\n# a comment\n{BLOG}',
    "inline": 'check = [\n  {name = "shop", url = "http://s.test/"},\n  {name = "blog", url = "http://b.test/"}, # b\n]\n',
}


def edited(text: str, *changes: SpecEdit) -> str:
    for change in changes:
        text = edited_text(text, read_spec(text, already_applied=True), change)
        assert change.is_in(read_spec(text))
    return text


@pytest.mark.parametrize("layout", LAYOUTS)
def test_change_and_its_inverse_restore_the_spec(layout: str) -> None:
    text = LAYOUTS[layout]
    restored = edited(
        text, ADD_NEW, SetCheckEnabled("shop", False), RemoveCheck("new"), SetCheckEnabled("shop", True)
    )
    if layout == "inline":  # tomlkit may change the spaces inside an inline table
        assert restored.replace(" ", "") == text.replace(" ", "")
    else:
        assert restored == text


@pytest.mark.parametrize("layout", LAYOUTS)
def test_remove_keeps_other_entries(layout: str) -> None:
    before = read_spec(LAYOUTS[layout])
    after = read_spec(edited(LAYOUTS[layout], RemoveCheck("shop")))
    assert after == FleetSpec(check=before.check[1:], chain=before.chain)


def test_comments_stay_above_their_entries() -> None:
    text = LAYOUTS["interleaved"]
    assert edited(text, RemoveCheck("shop")) == text.replace(SHOP, "")
    assert edited(text, SetCheckEnabled("shop", False)) == text.replace(SHOP, f"{SHOP}enabled = false\n")


def test_resume_keeps_the_comment_of_the_key() -> None:
    assert (
        edited(f"{SHOP}Enabled = false  # why", SetCheckEnabled("shop", True))
        == f"{SHOP}Enabled = true  # why\n"
    )


def test_last_entry_can_be_removed_and_another_added() -> None:
    assert read_spec(edited(SHOP, RemoveCheck("shop"))) == FleetSpec()
    assert edited(SHOP, RemoveCheck("shop"), ADD_NEW) == edited("", ADD_NEW)
    assert edited("check = []  # none yet", ADD_NEW).startswith("# none yet\n\n[[check]]\n")


def test_change_without_effect_returns_the_same_text() -> None:
    assert edited(SHOP.strip(), SetCheckEnabled("shop", True)) == SHOP.strip()


def test_taken_and_unknown_names_are_refused() -> None:
    with pytest.raises(LocalError, match="new already exists"):
        edited(SHOP, ADD_NEW, ADD_NEW)
    with pytest.raises(LocalError, match="did you mean shop"):
        edited(SHOP, RemoveCheck("shpo"))


def test_ignore_reuses_the_entry_with_the_same_selector() -> None:
    text = '[[host]]\non = "node=a"\nignore_disks = ["/old"]  # full\n'
    result = edited(
        text,
        Ignore("ignore_disks", {"node=a": ["/old", "/new"], "": ["/mnt"]}),
        Ignore("ignore_disks", {"node=b": ["/mnt"]}),
        Ignore("ignore_services", {"": ["x", "x"]}),
    )
    everywhere = '\n[[host]]\nignore_disks = ["/mnt"]\nignore_services = ["x"]\n'
    assert result == text.replace('"/old"', '"/old", "/new"') + everywhere
