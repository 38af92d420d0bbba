"""Finding a node by its hostname."""

from discovery.host_facts import HostFacts, matches_host


def test_hostname_matches_whole_or_by_its_first_label_in_any_case() -> None:
    texts = ["web1.example", "WEB1", "web", "example", ""]
    assert [text for text in texts if matches_host(HostFacts("Web1.example"), text)] == texts[:2]
    assert not matches_host(None, "web1") and not matches_host(HostFacts(), "")
