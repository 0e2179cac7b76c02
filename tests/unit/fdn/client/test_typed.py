import decimal
import functools

import pytest

import fdn
from fdn.testing import Cluster, until, virtual
from tests.doubles.upgrades import restart_unconfirmed


@virtual
async def test_a_match_is_refused_on_the_channel_that_would_ignore_it():
    async with Cluster(1) as cluster, cluster.client() as client:
        with pytest.raises(fdn.BadRequest, match="match="):
            await client.call("fdn.node.info", channel="coordination", match="gpu")


@pytest.mark.parametrize("is_confirmed", [True, False])
@pytest.mark.parametrize("verb", ["call", "cast", "stream", "publish", "acknowledged"])
@virtual
async def test_a_message_that_precedes_the_handshake_has_notes_only_in_a_confirmed_cluster(verb, is_confirmed):
    seen, price = [], decimal.Decimal("19.90")
    async with Cluster(1) as cluster:
        if not is_confirmed:
            await restart_unconfirmed(cluster, "n1")
        cluster[0].serve("price", lambda value: seen.append(value))
        await cluster[0].subscribe("price", lambda value: seen.append(value))
        client = cluster.client()
        sends = {
            "stream": lambda *message: anext(client.stream(*message)),
            "acknowledged": functools.partial(client.publish, delivery="at_least_once"),
        }
        await (sends.get(verb) or getattr(client, verb))("price", price)
        await until(lambda: seen)
    assert seen == [price if is_confirmed else "19.90"]


@virtual
async def test_a_handler_passes_a_blob_on():
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.serve("wrap", lambda blob: {"blob": blob})
        blob = await cluster[0].blob(b"content")
        assert await cluster[0].call("wrap", blob) == {"blob": blob}
