"""Tests that secrets don't leave the fleet, and that ordinary text stays."""

import pytest

from agent.text import HIDDEN
from agent.text.passwords import document_masker, is_secret
from tui.model.secrets import secrets_of

SPEC = {
    "daemon": [
        {
            "name": "web",
            "env": {"DB_PASSWORD": "hunter2", "MODE": "fast", "PORT": "8080", "SALT": "a8f3kk29dj2h"},
        },
        {"name": "api", "command": ["api", "--token", "tok-77", "--port", "80"]},
    ],
    "alert": [{"name": "down", "to": ["oncall", "json://hooks.example/T0/XYZ"]}],
}


def test_secrets_of_a_spec_are_passwords_tokens_and_receivers() -> None:
    assert secrets_of(SPEC) == {"hunter2", "a8f3kk29dj2h", "tok-77", "json://hooks.example/T0/XYZ"}
    assert secrets_of({}) == secrets_of({"daemon": 1, "alert": [3]}) == set()


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("login with hunter2 failed", f"login with {HIDDEN} failed"),
        ("postgres://app:pw1@db/x", f"postgres://app:{HIDDEN}@db/x"),
        ("backup --password=pw1 --to /srv", f"backup --password={HIDDEN} --to /srv"),
        ("backup --api-key pw1 --to /srv", f"backup --api-key {HIDDEN} --to /srv"),
        ('{"client_secret": "pw1", "id": 4}', f'{{"client_secret": {HIDDEN}, "id": 4}}'),
        ("Authorization: Bearer abcdef012345", f"Authorization: Bearer {HIDDEN}"),
        ("app -pMadeUp2 -p8080 -print -p 80:80", f"app -p{HIDDEN} -p8080 -print -p 80:80"),
        ("mysqldump -uroot -psesame shop", f"mysqldump -uroot -p{HIDDEN} shop"),
        ("sshpass -p sesame ssh db", f"sshpass -p {HIDDEN} ssh db"),
        ("redis-cli -h db -a sesame ping", f"redis-cli -h db -a {HIDDEN} ping"),
        ("curl -u me:sesame http://db", f"curl -u me:{HIDDEN} http://db"),
        ("docker run -u 1000:1000 shop", "docker run -u 1000:1000 shop"),
        ("postgres://me:12/a@b@db/x", f"postgres://me:{HIDDEN}@db/x"),
        ("https://me:a/b@db/x", f"https://me:{HIDDEN}@db/x"),
        ("GET http://db:80/@ops1", "GET http://db:80/@ops1"),
        ("POST https://hooks.chat.example/T0/B0/x 200", f"POST https://hooks.chat.example/{HIDDEN} 200"),
        ("https://chat.example/api/webhooks/1/x", f"https://chat.example/api/webhooks/{HIDDEN}"),
        ("https://files.example/a?sig=x1&n=2", f"https://files.example/a?sig={HIDDEN}&n=2"),
        ("PGPASSWORD=sesame psql", f"PGPASSWORD={HIDDEN} psql"),
        (f"cloning with ghp_{'x' * 36}", f"cloning with {HIDDEN}"),
        ("the token has expired", "the token has expired"),
        ("GET http://10.0.0.1:80/users/ops1", "GET http://10.0.0.1:80/users/ops1"),
        ("key=web-1 state=dead", "key=web-1 state=dead"),
    ],
)
def test_text_loses_its_secrets_and_nothing_else(text: str, kept: str) -> None:
    assert document_masker({"hunter2"})({"line": [text, 7, None]}) == {"line": [kept, 7, None]}


def test_secret_of_a_spec_is_removed_also_where_a_log_has_it_alone() -> None:
    command = ["app", "--password", "made up one", "-pMadeUpTwo", "-u", "me:MadeUpThree", "-p8080"]
    env = {
        "PGPASSWORD": "MadeUpFour",
        "DBPASS": "made up five",
        "URL": "postgres://me:Made%2FUpSix@db/x",
        "CHAT": "https://chat.example/hooks/MadeUpSeven",
        "TLS_KEY": "BEGIN\nMadeUpEightAAAA\nEND",
        "CACHE_BYPASS": "true",
    }
    spec = {
        "daemon": [{"command": command, "env": env}],
        "alert": [{"run": ["sh", "-c", "a -u b:MadeUpNine"]}],
    }
    line = "made up one,MadeUpTwo,MadeUpThree,MadeUpFour,made up five,Made/UpSix,MadeUpSeven,MadeUpEightAAAA,MadeUpNine"
    assert document_masker(secrets_of(spec))(f"{line},true,8080").split(",") == [
        *[HIDDEN] * 9,
        "true",
        "8080",
    ]


def test_command_as_a_list_of_words_loses_its_secrets() -> None:
    words = ["backup", "--token", "it's mine", "-u", "me:sesame", "/srv"]
    assert document_masker(())(words) == ["backup", "--token", HIDDEN, "-u", f"me:{HIDDEN}", "/srv"]


@pytest.mark.parametrize(
    ("name", "value", "secret"),
    [
        ("API_KEY", "abc", True),
        ("DATABASE_URL", "postgres://a:b@db/x", True),
        ("MONKEY", "banana", False),
        ("HOME", "/var/lib/app12345678", False),
        ("LISTEN", "0.0.0.0:8080", False),
        ("SEED", "9f8a7b6c5d4e3f2a", True),
    ],
)
def test_variable_is_secret_by_name_or_by_the_look_of_its_value(name: str, value: str, secret: bool) -> None:
    assert is_secret(name, value) is secret
