"""`[[check]]` in a spec: its defaults, its refusals with their lines, and its warnings."""

import subprocess

import pytest

from agent.checks.probers import Host
from agent.spec.check_rules import every_ms, grace_ms, http_statuses, non_default_keys, period_ms, timeout_ms
from agent.spec.check_warnings import check_warnings
from agent.spec.lint import lint_spec
from agent.spec.parser import read_spec
from agent.text.masking import Source, mask
from discovery.errors import LocalError

FIRST = '[[check]]\nname = "first"\nurl = "tcp://db:5432"\n\n'
URL = 'url = "https://shop.example/"\n'


def second(keys: str) -> str:
    """Returns a spec whose second check begins in line 5, and has these keys from line 7 on."""
    return f'{FIRST}[[check]]\nname = "shop"\n{keys}\n'


@pytest.mark.parametrize(
    ("keys", "every", "timeout"),
    [("", 60_000, 10_000), ('every = "2s"', 2_000, 2_000), ('every = 90\ntimeout = "30s"', 90_000, 30_000)],
)
def test_times_of_a_url_have_defaults(keys: str, every: int, timeout: int) -> None:
    check = read_spec(second(URL + keys)).check[1]
    assert (every_ms(check), timeout_ms(check)) == (every, timeout)


@pytest.mark.parametrize(
    ("schedule", "period"), [("0 3 * * *", None), ("@daily", None), ("5s", 5_000), ("1d", 86_400_000)]
)
def test_heartbeat_is_a_schedule_or_a_period(schedule: str, period: int | None) -> None:
    check = read_spec(second(f'heartbeat = "{schedule}"')).check[1]
    assert (period_ms(check), grace_ms(check)) == (period, 3_600_000)


@pytest.mark.parametrize(
    ("keys", "line", "words"),
    [
        ("", 5, "`url`: missing"),
        (URL + 'heartbeat = "1d"', 7, "exactly one of url, heartbeat and command"),
        ('url = "shop.example"', 7, "not a URL"),
        ('url = "ftp://shop.example"', 7, "or ping://HOST"),
        ('url = "tcp://db"', 7, "no port"),
        ('url = "https://me:hunter2@shop.example/"', 7, "leave out user and password"),
        (URL + 'every = "1s"', 8, "at least 2s"),
        (URL + 'timeout = "soon"', 8, "not a duration"),
        (URL + 'interval = "1m"', 8, "did you mean `every`"),
        (URL + "status = 200", 8, "status = [200, 401]"),
        (URL + "count = 0", 8, "`count`"),
        (URL + 'on = "site"', 8, "`on`"),
        (URL + 'grace = "1h"', 8, "only for a check with a `heartbeat`"),
        (URL + 'secrets = { Host = "name" }', 8, "sets the header Host automatically"),
        (URL + 'secrets = { Authorization = "Bearer hunter2" }', 8, "expected secret names"),
        ('url = "tcp://db:1"\ncontains = "ok"', 8, "doesn't apply to tcp://"),
        ('url = "dns://shop.example"\ncontains = "ok"', 8, "not an IP address"),
        ('heartbeat = "0 25 * * *"', 7, "as in a crontab"),
        ('heartbeat = "@reboot"', 7, "@reboot is not a time"),
        (URL + 'on = "web-1 web-2"', 8, "node=web-1,web-2"),
        ('heartbeat = "4s"', 7, "at least 5s"),
        ('heartbeat = "1d"\ntimezone = "Mars/Base"', 8, "unknown time zone"),
        ('heartbeat = "1d"\nevery = "1m"', 8, "only for a check with a `url`"),
        (URL + 'on = "web-2"', 8, 'on = "node=web-2"'),
        (URL + 'status = ["299-200"]', 8, "ascending ranges"),
        (URL + 'user = "nobody"', 8, "only for a check with a `command`"),
        (URL + 'command = ["true"]', 7, "conflicts with `command`"),
        ('command = ["true"]\non = ""', 8, "select the hosts"),
        ('command = ["/bin/check -w 1"]\non = "node=a"', 7, "not split by a shell"),
        ('command = ["./check"]\non = "node=a"', 7, "absolute path"),
        ('command = ["true"]\non = "node=a"\ncount = 1', 9, "only for a check with a `url`"),
        (URL + 'method = "DELETE"', 8, '"GET", "HEAD", "POST" or "PUT"'),
        (URL + f'method = "PUT"\nbody = "{"ü" * 4097}"', 9, "8194 bytes"),
        (URL + 'method = "HEAD"\nabsent = "x"', 9, "with HEAD"),
        (URL + 'contains = "not ok"\nabsent = "ok"', 9, "no response could pass"),
        (URL + 'headers = { authorization = "hunter2" }', 8, "write secrets = { authorization ="),
        (URL + 'headers = { Cookie = "hunter2" }', 8, "every node could read"),
        (URL + 'headers = { X-A = "a\\nb" }', 8, "one line"),
        (URL + "headers = { X-A = 1 }", 8, "quoted values"),
        (URL + 'headers = { Content-Length = "1" }', 8, "automatically"),
        (URL + 'headers = { X-A = "1" }\nsecrets = { x-a = "a" }', 8, "also in `secrets`"),
        (URL + "redirects = 11", 8, "<= 10"),
        (URL + "failures = 0", 8, ">= 1"),
        (URL + "retries = 3", 8, "did you mean `failures`"),
        ('url = "tcp://db:1"\nredirects = 0', 8, "doesn't apply to tcp://"),
        (URL + 'pause = "0 4 * * *"', 8, "write pause = {"),
        (URL + 'pause = { schedule = "0 4 * * *" }', 8, "write pause = {"),
        (URL + 'pause = { schedule = "0 4 * * *", duration = "1h" }', 8, "did you mean `pause.for`"),
        (URL + 'pause = { schedule = "4:00", for = "1h" }', 8, "as in a crontab"),
        (URL + 'pause = { schedule = "@daily", for = 0 }', 8, "too short"),
        (URL + 'pause = { schedule = "@daily", for = "1h", timezone = "Mars" }', 8, "unknown time zone"),
        (URL + "good = [0]", 8, "only for a check with a `heartbeat`"),
        ('heartbeat = "1d"\nfailures = 3', 8, "only for a check with a `url`"),
        ('heartbeat = "1d"\ngood = [256]', 8, "good = [0, 24]"),
        ('heartbeat = "1d"\ntoken = "a hunter2"', 8, "not the name of a secret"),
        ('heartbeat = "1d"\ntoken = "nas"\non = "node=a"', 9, "belongs to no host"),
    ],
    ids=lambda value: str(value)[-40:],
)
def test_wrong_check_is_refused_with_its_line(keys: str, line: int, words: str) -> None:
    with pytest.raises(LocalError) as refusal:
        read_spec(second(keys))
    text = str(refusal.value)
    assert text.startswith(f"line {line}: check shop: ") and words in text and "hunter2" not in text


def test_two_heartbeats_cannot_share_a_token() -> None:
    with pytest.raises(LocalError, match=r"^line 8: check b: `token`: check a also uses it"):
        read_spec("".join(f'[[check]]\nname = "{name}"\nheartbeat = "1d"\ntoken = "t"\n' for name in "ab"))


@pytest.mark.parametrize(
    "keys",
    [
        URL + 'method = "GET"',
        URL + f'body = "{"x" * 8192}"',
        URL + 'headers = { Host = "shop", Content-Type = "application/json" }',
        URL + 'absent = "maintenance"',
        URL + "redirects = 0",
        URL + "failures = 2",
        URL + 'pause = { schedule = "0 4 * * *", for = "30m", timezone = "Europe/Berlin" }',
        'heartbeat = "1d"\ngood = [0, 24]',
        'heartbeat = "1d"\ntoken = "nas-ping"',
    ],
    ids=lambda keys: keys.split("\n")[1].split()[0],
)
def test_optional_key_is_read(keys: str) -> None:
    key = keys.split("\n")[1].split()[0]
    assert list(non_default_keys(read_spec(second(keys)).check[1], [key])) == [key]


def test_second_use_of_a_name_and_check_number_1001_are_refused_with_their_lines() -> None:
    with pytest.raises(LocalError, match=r"^line 6: check first: `name` appears twice"):
        read_spec(FIRST * 2)
    with pytest.raises(LocalError, match=r"^line 4001: check: 1001 entries; the limit is 1000"):
        read_spec(FIRST * 1001)


@pytest.mark.parametrize(
    ("keys", "words"),
    [(URL, ""), ('url = "http://shop.example/"', "unencrypted"), (URL + "verify = false", "verify")],
)
def test_secrets_that_others_could_read_give_a_warning(keys: str, words: str) -> None:
    spec = read_spec(second(keys + '\nsecrets = { Authorization = "token" }'))
    assert [words in line for line in check_warnings(spec.check)] == [True] * bool(words)


@pytest.mark.parametrize(("on", "count"), [("node=web-9", 1), ("node=web-*", 0)])
def test_on_that_matches_no_host_gives_a_warning(on: str, count: int) -> None:
    spec = read_spec(second(f'heartbeat = "1d"\non = "{on}"'))
    assert len(list(check_warnings(spec.check, [Host(id=1, name="web-1")]))) == count


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        *(
            (f'url = "{url}"', 'on = "node=web-1"')
            for url in (
                "http://LocalHost:81/",
                "tcp://127.0.1.1:22",
                "tls://[::1]:1",
                "dns://127.0.0.53/a.lan",
                "http://0.0.0.0/",
            )
        ),
        ('url = "http://localhost/"\non = "node=web-1"', ""),
        ('url = "http://localhost.example/"', ""),
        (URL + 'body = "x"', "sent with GET"),
        (URL + 'body = "x"\nmethod = "GET"', ""),
        (URL + 'pause = { schedule = "@daily", for = "1h" }', "read in UTC"),
        (URL + 'pause = { schedule = "@daily", for = 30, timezone = "UTC" }', "30 means 30 seconds"),
        (URL + 'pause = { schedule = "0 4 * * * *", for = "1h", timezone = "UTC" }', "six fields"),
    ],
)
def test_likely_mistake_gives_a_warning(keys: str, words: str) -> None:
    spec = read_spec(second(keys))
    lines = [
        *check_warnings(spec.check, [Host(id=1, name="web-1")]),
        *(each.text for each in lint_spec(spec)),
    ]
    assert [words in line for line in lines] == [True] * bool(words)


def test_refusal_of_a_login_shows_a_command_that_makes_one_line() -> None:
    with pytest.raises(LocalError) as refusal:
        read_spec(second('url = "https://me:hunter2@shop.example/"'))
    command, _, rest = str(refusal.value).partition("run: ")[2].rpartition(" | ")
    header = subprocess.check_output(
        command.replace("USER:PASSWORD", "me:" + "x%$" * 30), shell=True, text=True
    )
    assert (header, rest) == ("Basic bWU6" + "eCUk" * 30 + "\n", "qd secrets set login")


def test_status_range_is_expanded() -> None:
    text = f'[[check]]\nname = "a"\n{URL}status = ["200-202", 401]'
    assert http_statuses(read_spec(text).check[0]) == (200, 201, 202, 401)


@pytest.mark.parametrize(
    "path", ["?apikey={}&page=2", "a?key={}", "?auth={}", "?X-Plex-Token={}", "api/push/{}", "?q=1"]
)
def test_key_in_url_is_masked(path: str) -> None:
    url = f"https://shop.example/{path}"
    assert mask(Source.CHECK_URL, url.format("s3cret12345")) == url.format("•••")
