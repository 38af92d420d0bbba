"""The key first seen or pinned speaks for a mesh; any other is an impostor, which is told and changes nothing."""

from discovery import directory as d
from discovery.directory import DirectoryConfig
from discovery.summary import SignedSummary
from tests.discovery.directory.directories import (
    ADDR,
    beta,
    entry,
    fed,
    fits,
    kinds,
    new_directory,
    pub,
    summary,
)


def test_another_key_under_a_heard_name_is_an_impostor_however_high_its_epoch() -> None:
    one = fed(entry())
    before = (beta(one).summary, beta(one).expires_at, dict(beta(one).members))
    fake = summary(key=pub("stranger"), epoch=2**62, publisher_name="evil")
    assert not one.merge_summary(fake, 0, 1.0, ("10.9.9.9", 1))
    assert one.drain() == [d.ImpostorSeen("beta", pub("stranger"), "evil", ("10.9.9.9", 1), 1)]
    shown = beta(one).impostors[pub("stranger")]
    assert (shown.addr, shown.last_at, shown.count, shown.publisher) == (("10.9.9.9", 1), 1.0, 1, "evil")
    assert (beta(one).summary, beta(one).expires_at, dict(beta(one).members)) == before
    assert one.live_summaries(1.0) == [(summary(), 1.0)]


def test_an_impostor_is_told_of_once_a_minute_and_forgotten_ten_minutes_after_its_last_word() -> None:
    one = new_directory(pins={"beta": pub("beta")})
    for at in range(0, 121, 2):
        one.merge_summary(summary(key=pub("stranger"), epoch=at), 0, float(at))
    reported = one.drain()
    assert [type(event) for event in reported] == [d.ImpostorSeen] * 3
    assert [event.count for event in reported if isinstance(event, d.ImpostorSeen)] == [1, 31, 61]
    one.wake(719.9)
    assert set(one.impostors) == {"beta"}
    one.wake(720.0)
    assert one.impostors == {}


def test_an_impostor_of_a_pinned_mesh_never_heard_is_shown_without_a_listing() -> None:
    one = new_directory(pins={"beta": pub("beta")})
    one.merge_summary(summary(key=pub("stranger")), 0, 0.0)
    assert dict(one.meshes) == {}
    assert set(one.impostors["beta"]) == {pub("stranger")}
    one.merge_summary(summary(), 0, 1.0)
    assert set(beta(one).impostors) == {pub("stranger")}


def test_an_impostor_of_ones_own_mesh_is_told() -> None:
    one = new_directory()
    assert not one.merge_summary(summary("alpha", key=pub("stranger"), publisher_name="evil"), 0, 0.0, ADDR)
    assert one.drain() == [d.ImpostorSeen("alpha", pub("stranger"), "evil", ADDR, 1)]
    assert set(one.impostors["alpha"]) == {pub("stranger")}
    assert one.home_order == (0, 0)


def test_impostors_beyond_the_limit_are_counted_and_push_out_none_that_speaks() -> None:
    one = new_directory(config=DirectoryConfig(max_impostors=3), pins={"beta": pub("beta")})
    for i in range(50):
        one.merge_summary(summary(key=pub(("stranger", i))), 0, i / 10)
    assert set(one.impostors["beta"]) == {pub(("stranger", i)) for i in range(3)}
    assert (kinds(one), one.counters["impostors_full"]) == (["ImpostorSeen"] * 3, 47)
    one.merge_summary(summary(key=pub("later")), 0, 60.0)
    assert pub("later") in one.impostors["beta"]


def test_an_impostor_that_can_not_sign_for_its_key_is_none() -> None:
    one = new_directory(pins={"beta": pub("beta")})
    one.merge_summary(SignedSummary(summary(key=pub("stranger")).blob, bytes(64)), 0, 0.0)
    assert (one.impostors, one.drain(), one.counters["bad_summary"]) == ({}, [], 1)


def test_an_impostor_that_talks_without_end_is_looked_at_once_a_second() -> None:
    checked = []

    def counting(key: bytes, data: bytes, sig: bytes) -> bool:
        checked.append(key)
        return fits(key, data, sig)

    one = new_directory(pins={"beta": pub("beta")}, verify=counting)
    for i in range(100):
        one.merge_summary(summary(key=pub("stranger"), renewal=i), 0, i / 50)
    assert len(checked) == 2
    assert one.impostors["beta"][pub("stranger")].count == 100


def test_a_mesh_pinned_anew_is_dropped_and_its_new_key_believed() -> None:
    one = fed(entry())
    one.merge_summary(summary(key=pub("reborn")), 0, 1.0)
    one.drain()
    one.pin("beta", pub("reborn"))
    assert kinds(one) == ["Dropped", "RowsChanged"]
    assert one.impostors == {}
    assert one.merge_summary(summary(key=pub("reborn")), 0, 2.0)
    assert beta(one).pub == pub("reborn")
    assert not one.merge_summary(summary(), 0, 2.0)
    assert set(beta(one).impostors) == {pub("beta")}


def test_a_mesh_that_was_dropped_stays_pinned() -> None:
    one = new_directory()
    one.merge_summary(summary(), 0, 0.0)
    one.wake(10_000.0)
    one.drain()
    one.merge_summary(summary(key=pub("stranger"), epoch=9), 0, 10_000.0)
    assert kinds(one) == ["ImpostorSeen"]
    assert one.merge_summary(summary(renewal=1), 0, 10_001.0)
    assert kinds(one) == ["MeshSeen"]


def test_pins_beyond_the_limit_cost_the_oldest_that_is_neither_listed_nor_configured() -> None:
    one = new_directory(config=DirectoryConfig(max_meshes=2, max_pins=3), pins={"mine": pub("mine")})
    for i in range(8):
        assert one.merge_summary(summary(f"m{i}"), 0, 700.0 * i)
    one.drain()
    for mesh in ("m0", "m6", "mine"):
        one.merge_summary(summary(mesh, key=pub("stranger"), epoch=9), 0, 5_000.0)
    assert set(one.impostors) == {"m6", "mine"}
    assert pub("stranger") == one.meshes["m0"].pub


def test_keys_first_seen_bind_the_next_process_too_and_no_more_of_them_than_fit() -> None:
    first = new_directory(config=DirectoryConfig(max_pins=2), pins={"mine": pub("mine")})
    for i in range(3):
        first.merge_summary(summary(f"m{i}"), 0, 700.0 * i)
    assert first.remembered == {"m1": pub("m1"), "m2": pub("m2")}
    later = new_directory(
        config=DirectoryConfig(max_pins=1), remembered={**first.remembered, "alpha": pub("old")}
    )
    assert later.remembered == {}
    later = new_directory(config=DirectoryConfig(max_pins=2), remembered=first.remembered)
    later.merge_summary(summary("m2", key=pub("stranger")), 0, 0.0)
    assert later.merge_summary(summary("m2"), 0, 0.0)
    assert kinds(later) == ["ImpostorSeen", "MeshSeen"]
    later.merge_summary(summary("m3"), 0, 0.0)
    assert set(later.remembered) == {"m2", "m3"}


def test_configured_pins_cost_the_others_no_room() -> None:
    one = new_directory(config=DirectoryConfig(max_meshes=2, max_pins=3))
    for i in range(5):
        one.pin(f"mine{i}", pub(i))
        one.pin(f"mine{i}", pub(i))
    for i in range(3):
        one.merge_summary(summary(f"m{i}"), 0, 700.0 * i)
    one.merge_summary(summary("m0", key=pub("stranger"), epoch=9), 0, 1_400.0)
    assert set(one.impostors) == {"m0"}


def test_pin_of_the_listed_key_keeps_the_mesh_and_makes_it_configured() -> None:
    one = fed(entry())
    one.pin("beta", pub("beta"))
    assert (one.drain(), one.remembered) == ([], {})


def test_pin_of_a_new_home_key_starts_its_order_again() -> None:
    one = new_directory(home_pub=None)
    for key, epoch in ((pub("first"), 9), (pub("second"), 1)):
        one.pin("alpha", key)
        one.merge_summary(summary("alpha", key, epoch=epoch), 0, 0.0)
        assert one.home_order == (epoch, 0)


def test_key_of_a_dropped_mesh_is_pinned_and_that_of_an_impostor_is_not() -> None:
    one = fed()
    one.merge_summary(summary(key=pub("stranger")), 0, 0.0)
    one.drop("beta")
    assert one.expires_in_s("beta", 0.0) is None
    assert one.is_pinned(pub("beta")) and not one.is_pinned(pub("stranger"))


def test_expired_summary_of_another_key_reports_no_impostor() -> None:
    one = fed()
    one.merge_summary(summary(key=pub("stranger")), 7.0, 0.0)
    assert not one.impostors


def test_new_impostor_beyond_the_limit_replaces_the_longest_silent() -> None:
    one = fed(config=DirectoryConfig(max_impostors=2))
    for name, now in (("a", 0.0), ("b", 1.0), ("a", 2.0), ("c", 100.0)):
        one.merge_summary(summary(key=pub(name)), 0, now)
    assert set(one.impostors["beta"]) == {pub("a"), pub("c")}


def test_pin_of_a_listed_mesh_outlasts_the_limit() -> None:
    one = fed(config=DirectoryConfig(max_pins=2))
    one.merge_summary(summary("gamma"), 0, 0.0)
    one.merge_summary(summary("gamma", pub("stranger")), 0, 0.0)
    one.drop("gamma")
    one.merge_summary(summary("delta"), 0, 0.0)
    assert (set(one.remembered), one.impostors) == ({"beta", "delta"}, {})
