"""Tests which URLs of contacts are refused before any service is asked."""

import pytest

from agent.secrets.contact_url import login_hint, new_url_problem, url_problem


@pytest.mark.parametrize(
    "url",
    [
        "ntfy://ntfy.example/topic?email=me@example.org",
        "ntfy://10.0.0.1:8090/topic?email=me@example.org",
        "mailtos://ops:pa%2Fs%40s@smtp.example.org:587/you@example.org?from=Our Lab <qd@example.org>",
        "mailto://localhost:25/you@example.org",
        "tgram://123456789:abc_def/@channel",
        "tgram://123456789:abc_def/-1001234",
        "tgram://123456789:abc_def/?silent=yes&to=1234",
        "slack://T1/B2/c3/#ops/@ann",
        "matrixs://ops:pw@example.org/@ann:example.org",
        "json://[::1]:9001/@hook",
        "json://ops:p:w@127.0.0.1",
    ],
)
def test_url_with_at_or_slash_in_its_right_place_passes(url: str) -> None:
    assert url_problem(url) == ""


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("json://ops:pa/ss@10.0.0.1:9001/", "write %2F for /"),
        ("json://ops:/pass@10.0.0.1/", "write %2F for /"),
        ("json://ops:pa@ss@10.0.0.1/", "write %40 for @"),
        ("mailtos://ops:pa#s/s@example.org", "write %2F for / and %23 for #"),
        ("mailtos://me@example.org:pa?ss@example.org", "write %40 for @ and %3F for ?"),
        ("ntfy://ops:pa[ss@10.0.0.1/topic", "write %5B for ["),
        ("json://10.0.0.1:99999/pass", "json://HOST:PORT/PATH"),
        ("json:///pass", "json://HOST:PORT/PATH"),
        ("tgram://123456789:ops", "no chat id"),
        ("TGRAM://123456789:ops/?topic=7&to=", "no chat id"),
        ("ntfy.example/pass", "SERVICE://"),
        ("json://a/pass\njson://b/", "one URL on one line"),
    ],
)
def test_wrong_url_gets_advice_that_does_not_quote_it(url: str, advice: str) -> None:
    why = url_problem(url)
    assert advice in why and "10.0.0.1" not in why and "ops" not in why and "/pass" not in why


def test_ping_takes_only_a_whole_http_url() -> None:
    assert url_problem("https://ping.example/1234", ping=True) == ""
    assert "http://" in url_problem("ntfy://ntfy.example/topic", ping=True)
    assert "https://HOST" in url_problem("https:///1234", ping=True)


def test_password_that_ends_early_in_a_valid_url_gets_a_hint() -> None:
    assert "%2F" in login_hint("json://ops:12/ab@10.0.0.1/") and "%40" in login_hint(
        "json://ops:p@s/s@10.0.0.1/"
    )
    assert login_hint("json://ops:pass@10.0.0.1/?to=a@b") == ""


@pytest.mark.parametrize(
    "url",
    ["ntfys://ntfy.sh/TOPIC", "ntfy://ntfy.sh/topic/?priority=high", "ntfy://TOPIC", "https://ntfy.sh/TOPIC"],
)
def test_new_contact_with_the_example_topic_is_refused_with_a_random_one(url: str) -> None:
    suggested = {new_url_problem(url).split()[-1] for _ in range(2)}
    assert [new_url_problem(each) for each in suggested] == ["", ""]
    assert url_problem(url) == "", "a stored contact keeps notifying"


@pytest.mark.parametrize("url", ["ntfys://ntfy.sh/TOPIC-7f3a", "ntfy://10.0.0.1/topic", "https://topic/"])
def test_new_contact_with_another_topic_or_server_is_accepted(url: str) -> None:
    assert new_url_problem(url) == ""
