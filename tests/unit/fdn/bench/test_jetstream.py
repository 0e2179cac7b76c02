import asyncio
import json
from unittest.mock import AsyncMock, Mock

from fdn.bench import jetstream
from fdn.bench.jetstream import servers, timed_publishing


def test_the_servers_sync_every_write_and_stay_on_loopback(tmp_path):
    with servers("true", tmp_path) as urls:
        assert len(set(urls.values())) == 3
        for name in urls:
            config = json.loads((tmp_path / f"{name}.conf").read_text())
            assert config["jetstream"]["sync_interval"] == "always"
            assert {it["listen"].partition(":")[0] for it in (config, config["cluster"])} == {"127.0.0.1"}


def test_even_the_shortest_round_awaits_an_event():
    publish = AsyncMock()
    assert asyncio.run(timed_publishing(publish, "s", 3, 1, 0.0))["per_s"] > 0
    publish.assert_awaited_once_with("s", bytes(3))


def test_a_source_checkout_uses_the_environment_of_the_peers(monkeypatch):
    found = ("python", "nats-server")
    monkeypatch.setattr(jetstream, "subprocess", Mock())
    monkeypatch.setattr(jetstream, "_installed", lambda python: found if python.match("peers/bin/python") else None)
    assert jetstream.find() == found
