"""The state machine behind every listener: only who was let in is heard, whatever comes in whatever order."""

import random

import msgspec
import pytest

from fdn.runtime.links.sessions import Session, Sessions
from fdn.transports.channel import Channel
from fdn.transports.errors import RemoteProtocolError
from fdn.transports.wire.batch import decode_batch
from fdn.transports.wire.envelope import Kind
from tests.unit.fdn.runtime.harness import FakeListener, batch, greeter
from tools.fuzzing.hostile import Inputs

SESSIONS_MAX = 8


@pytest.mark.parametrize("seed", range(20))
def test_only_who_was_welcomed_is_heard(seed: int):
    rng = random.Random(seed)
    inputs = Inputs(rng, ("n1-0", "n2-0"), "fdn", {"data": "tcp://127.0.0.1:1"})
    opened: list[Session] = []
    closed: list[Session] = []
    sessions = Sessions(greeter(), SESSIONS_MAX, (8, 800), opened.append, lambda hello, refused: None, closed.append)
    listeners = {channel: FakeListener() for channel in (Channel.DATA, Channel.GOSSIP)}
    welcomed: set[tuple[Channel, bytes]] = set()
    for _ in range(300):
        channel, source = rng.choice(tuple(listeners)), rng.choice((b"a", b"b", b"c", b"d", b"e", b"f"))
        listener = listeners[channel]
        said = inputs.make()[1]
        if rng.random() < 0.3:
            node = rng.choice(("n1-0", "n2-0", "n3-0"))
            said = inputs.hello(rng.choice((channel, channel, "events")), node, rng.choice(("node", "client")))
        try:
            envelopes, _ = decode_batch(said[0])
        except RemoteProtocolError:
            continue
        greets = envelopes[0].kind == Kind.HELLO
        before = len(listener.sent)
        session = sessions.of(channel, listener, batch(*envelopes, source=source))
        for to, answer in listener.sent[before:]:
            (welcomed.add if answer.kind == Kind.WELCOME else welcomed.discard)((channel, to))
        if greets:
            assert [answer.kind for to, answer in listener.sent[before:] if to == source][-1:] in (
                [Kind.WELCOME],
                [Kind.REFUSED],
            )
        if session is not None:
            assert (channel, source) in welcomed
            assert msgspec.structs.asdict(session.hello)["cluster"] == "fdn"
            if rng.random() < 0.1:
                sessions.close(session)
                welcomed.discard((channel, source))
        assert sessions.stats().open == len(opened) - len(closed) <= SESSIONS_MAX
        assert {(each.channel, each.source) for each in sessions.open_sessions()} <= welcomed
