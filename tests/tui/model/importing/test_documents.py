import pytest

from discovery.errors import LocalError
from tui.model.importing.documents import ACCEPTED_FORMATS, read_document

ALIASES = "a0: &a0 {x: y}\n" + "".join(
    f"a{at + 1}: &a{at + 1} {{<<: [*a{at}, *a{at}, *a{at}, *a{at}]}}\n" for at in range(12)
)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "no monitors"),
        ("services:\n  web: {image: nginx}", "no monitors"),
        ('{"version": 1}', "no monitors"),
        ('{"checks": [\n{"uuid": hunter2', "line 2 is not valid JSON"),
        ("endpoints:\n- token: hunter2: x", "line 2 is not valid YAML"),
        ("endpoints: \0", "not valid YAML"),
        ("endpoints: hunter2", "`endpoints`"),
        ("endpoints: []\nendpoints: []", "a duplicate key"),
        ("endpoints: !!python/name:os.getcwd", "tag"),
        ("endpoints: &a [*a]", "nested too deeply"),
        pytest.param("[" * 100_000, "nested too deeply", id="deep JSON"),
        pytest.param("endpoints:\n" + "- " * 5000, "nested too deeply", id="deep YAML"),
        pytest.param(ALIASES, "aliases", id="aliases"),
        pytest.param("#" * (2 << 20), "1 MiB", id="large"),
    ],
)
def test_other_file_is_refused_with_what_is_taken(text, why):
    with pytest.raises(LocalError, match=why) as refusal:
        read_document(text)
    assert ACCEPTED_FORMATS in str(refusal.value) and "hunter2" not in str(refusal.value)


@pytest.mark.parametrize(
    ("text", "cure"), [('{"error": "wrong api key"}', "check the API key"), ("kind: ConfigMap", "its `data`")]
)
def test_usual_wrong_file_gets_its_own_advice(text, cure):
    with pytest.raises(LocalError, match=cure):
        read_document(text)
