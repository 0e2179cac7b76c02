"""A client's name, language and seeds."""

import pytest

import fdn
import fdn.sync

both = pytest.mark.parametrize("kind", [fdn.Client, fdn.sync.Client])


@both
def test_the_hello_has_the_name_and_the_language(kind):
    client = kind("tcp://127.0.0.1:1", name="GPU-1.a_b")
    assert client.name == "GPU-1.a_b"
    assert client._core.connection._identity == {"node": client.id, "name": client.name, "tags": {"language": "python"}}


@both
@pytest.mark.parametrize("name", ["a@b", "a b", "a\n", "é", "x" * 65, 7, None])
def test_a_name_that_cannot_follow_a_target_is_refused(kind, name):
    with pytest.raises(fdn.ConfigError, match="client name"):
        kind("tcp://127.0.0.1:1", name=name)


@both
@pytest.mark.parametrize(
    "text", ["127.0.0.1:1,127.0.0.1:2", "tcp://127.0.0.1:1 127.0.0.1:2", '["127.0.0.1:1", "127.0.0.1:2"]']
)
def test_an_argument_lists_seeds_as_the_variable_does(kind, text, monkeypatch):
    monkeypatch.setenv("FDN_JOIN", text)
    assert kind(text)._seeds == kind()._seeds == ("tcp://127.0.0.1:1", "tcp://127.0.0.1:2")
