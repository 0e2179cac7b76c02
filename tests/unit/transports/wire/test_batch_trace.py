"""The calls of one span carry their trace context once for each batch, and every handler still gets its own span."""

import asyncio

import pytest

import fdn
from fdn.testing import Cluster, virtual
from fdn.transports.limits import Limits
from fdn.transports.wire.batch import decode_batch
from fdn.transports.wire.batch_trace import spread_trace
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey
from tests.unit.transports.test_outbox import Wire

TRACE = {int(MetaKey.TRACE): [b"t" * 16, b"s" * 8, 1]}
WITH_HEADERS = {**TRACE, int(MetaKey.HEADERS): {"tenant": "a"}}


def sent_batches(envelopes):
    """Queue the envelopes behind a closed network, open it, and return the decoded batches."""
    wire = Wire(Limits())
    wire.use_payload_forms()
    for envelope in envelopes:
        wire.send(envelope, asyncio.get_running_loop().time() + 5)
    wire.open()
    return [decode_batch(frame)[0] for frame in wire.frames]


@virtual
async def test_a_batch_of_one_span_carries_its_context_once():
    ((stamp, *calls),) = sent_batches([Envelope(Kind.CALL, "a", n, 0, TRACE) for n in range(8)])
    assert (stamp.kind, stamp.meta) == (Kind.SENT, TRACE)
    assert [call.meta for call in calls] == [None] * 8
    spread_trace(stamp.meta, calls)
    assert [call.meta for call in calls] == [TRACE] * 8


@pytest.mark.parametrize(
    ("kind", "metas"),
    [
        (Kind.CALL, [*[TRACE] * 4, None, *[TRACE] * 4]),
        (Kind.CALL, [WITH_HEADERS] * 8),
        (Kind.EVENT, [TRACE] * 8),  # other connections send the same envelopes
    ],
)
@virtual
async def test_any_other_batch_keeps_each_context_in_its_message(kind, metas):
    ((stamp, *messages),) = sent_batches([Envelope(kind, "a", 1, 0, meta) for meta in metas])
    assert (stamp.meta, [message.meta for message in messages]) == (None, metas)


@virtual
async def test_calls_beside_an_unsendable_one_keep_their_context():
    calls = [Envelope(Kind.CALL, "a", number, 0, TRACE) for number in range(8)]
    calls[3].id = 2**64
    assert [call.meta for (call,) in sent_batches(calls)] == [TRACE] * 7


@pytest.mark.parametrize("trace", [None, 7, [], [b"t" * 16, b"s" * 8], [b"t", b"s" * 8, 0], ["t" * 16, b"s" * 8, 0]])
def test_a_malformed_context_is_ignored(trace):
    call = Envelope(Kind.CALL)
    spread_trace({int(MetaKey.TRACE): trace}, [call])
    assert call.meta is None


@pytest.mark.parametrize("target", ["plain", "coroutine"])
@virtual
async def test_handlers_of_a_fan_out_see_their_callers_trace_and_key(target):
    app = fdn.App()

    @app.service("plain")
    def plain(context: fdn.Context) -> tuple[str, str, str, str | None]:
        return context.trace_id, context.parent_id, context.span_id, context.key

    @app.service("coroutine")
    async def coroutine(context: fdn.Context) -> tuple[str, str, str, str | None]:
        return plain(context)

    async with Cluster() as cluster:
        await cluster.start("n1", app)
        caller = await cluster.start("n2")
        await cluster.settle()

        async def fan_out(keys):
            before = sum(link.bytes_sent for link in (await caller.stats()).data.links.values())
            seen = await asyncio.gather(*(caller.call(target, key=key) for key in keys))
            return seen, sum(link.bytes_sent for link in (await caller.stats()).data.links.values()) - before

        await caller.call(target)
        untraced, untraced_bytes = await fan_out([None] * 100)
        for _ in range(2):
            with fdn.trace() as span:
                seen, traced_bytes = await fan_out([None] * 100)
                keyed, _ = await fan_out([None, "k", None])
            assert {(trace, parent) for trace, parent, _, _ in seen + keyed} == {(span.trace_id, span.span_id)}
            assert len({own for _, _, own, _ in seen}) == 100
            assert [key for *_, key in keyed] == [None, "k", None]
            assert traced_bytes - untraced_bytes < 200  # one context has 32 bytes
        assert len({trace for trace, *_ in untraced}) == 100
