"""Real agents say what they can't see, and don't call a removal a cure."""

import json
from pathlib import Path

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet
from tests.fleet.test_secrets import set_secret
from tests.fleet.web_site import WebSite
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

CHECK = '[[check]]\nname = "{name}"\nurl = "{url}/{name}"\nevery = "2s"\ntimeout = "20s"\n'
SOON = '[[alert]]\nname = "not watched"\nfor = "2s"\n'


def apply(fleet: Fleet, folder: Path, spec: str) -> None:
    (folder / "spec.toml").write_text(spec)
    done = fleet.qd("apply", str(folder / "spec.toml"), "--yes")
    assert done.returncode == 0, done.stderr


def add_contact(fleet: Fleet, name: str, receiver: AlertReceiver) -> None:
    assert fleet.qd("contacts", "add", name, receiver.url, "--no-test").returncode == 0


def lost(fleet: Fleet) -> dict[str, dict]:
    return {row["subject"]: row for row in fleet.qd_json("unwatched") if row["lost"]}


def test_check_that_loses_its_verdict_is_named_beside_all_is_well_and_rings(
    fleet: Fleet, tmp_path: Path
) -> None:
    fleet.boot("a", "b")
    with WebSite() as site, AlertReceiver() as phone:
        add_contact(fleet, "phone", phone)
        check = CHECK.format(name="api", url=site.url)
        apply(fleet, tmp_path, check)
        wait_until(lambda: [row["state"] for row in fleet.qd_json("checks")] == ["up"], "a verdict")
        check += 'secrets = { Authorization = "token" }\n'
        apply(fleet, tmp_path, check)
        assert "secret token is missing" in wait_until(lambda: lost(fleet).get("api"), "its row")["reason"]
        wait_until(lambda: "all healthy, but not watched: check api" in fleet.qd("status").stdout, "the note")
        status = json.loads(fleet.qd("status", "--json").stdout)
        assert [row["subject"] for row in status["unwatched"] if row["lost"]] == ["api"]
        (pending,) = wait_until(lambda: fleet.qd_json("alerts"), "the pending alert")
        assert (pending["reason"], pending["held_until"]) == (
            "the problem is too recent",
            "it has lasted for 15 min",
        )

        apply(fleet, tmp_path, check + SOON)
        assert phone.wait("check api is not watched")["title"] == "not watched: check api"
        assert set_secret(fleet, "token", b"Bearer s3cret\n").returncode == 0
        assert phone.wait("is watched again", "over")["title"] == "over: not watched: check api"


def test_failing_contact_is_reported_to_the_other_and_removals_say_so(fleet: Fleet, tmp_path: Path) -> None:
    fleet.boot("a", "b")
    with WebSite() as site, AlertReceiver() as phone, AlertReceiver() as chat:
        add_contact(fleet, "phone", phone)
        add_contact(fleet, "chat", chat)
        chat.status, site.statuses = 401, {"/shop": 502, "/blog": 502}
        shop, blog = (CHECK.format(name=name, url=site.url) for name in ("shop", "blog"))
        apply(fleet, tmp_path, shop + blog + SOON)
        assert set(phone.wait("502")["title"].removeprefix("check failed: ").split(", ")) == {"blog", "shop"}
        assert "401" not in phone.wait("contact chat is failing\nReason: its last delivery failed")["message"]
        assert "401" in lost(fleet)["chat"]["reason"]
        chat.status = 200
        phone.wait("contact chat accepts notifications again", "over")

        apply(fleet, tmp_path, shop + SOON)
        assert phone.wait("blog", "over")["title"] == "over: check failed: blog, removed"
        apply(fleet, tmp_path, shop + SOON + '[[alert]]\nname = "check failed"\nenabled = false\n')
        assert phone.wait("removed from the spec", "over")["title"] == "over: check failed: shop, removed"
        assert not phone.duplicates() and not chat.of("contact chat")


def test_last_alert_that_leaves_the_spec_is_ended_too(fleet: Fleet, tmp_path: Path) -> None:
    fleet.boot("a", "b")
    with AlertReceiver() as phone:
        apply(fleet, tmp_path, f'[[alert]]\nname = "here"\nwhen = "fleet name=b"\nto = ["{phone.url}"]\n')
        phone.wait("b is alive")
        apply(fleet, tmp_path, "daemon = []\n")
        assert phone.wait("removed from the spec", "over")["title"] == "over: here: b, removed"


def test_what_doctor_calls_wrong_on_a_host_is_in_status(fleet: Fleet) -> None:
    fleet.boot("a", "b")
    with (fleet.home / "config/authorized_meshes").open("a") as file:
        file.write("not a key\n")

    def subjects() -> set[str]:
        return {each["subject"] for each in json.loads(fleet.qd("status", "--json").stdout)["trouble"]}

    wait_until(lambda: "meshes" in subjects(), "the defect")
    assert "nothing is sent" in fleet.qd("status").stdout
