"""What the tests of acknowledged delivery share: a line that loses frames, and how to read what has come."""

import asyncio
from typing import Any

import pytest

import fdn
from fdn.events.delivery.acked_delivery import AckedDeliveryStats
from fdn.transports.memory import MemoryConnection
from fdn.transports.wire.batch import decode_batch
from fdn.transports.wire.envelope import Kind
from tests.doubles.readers import next_handled


async def stats(node: fdn.Node) -> AckedDeliveryStats:
    return (await node.stats()).delivery


async def payloads(subscription: fdn.Subscription[Any], count: int) -> list[Any]:
    async with asyncio.timeout(60):
        return [(await next_handled(subscription)).payload for _ in range(count)]


class Line:
    """What happens to frames with EVENTs, CASTs and ACKs: every so many is lost."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.lose_every = 0
        self.lose_acks = False
        self.duplicate = False
        self.seen = 0
        pass_on = MemoryConnection._pass_on

        def maybe(connection: MemoryConnection, frame: bytes, *attachments: Any) -> None:
            kinds = {envelope.kind for envelope in decode_batch(frame)[0]}
            lost = self.lose_acks and Kind.ACK in kinds
            if kinds & {Kind.EVENT, Kind.CAST, Kind.ACK}:
                self.seen += 1
                lost = lost or (self.lose_every > 0 and self.seen % self.lose_every == 0)
            if not lost:
                pass_on(connection, frame, *attachments)
                if self.duplicate and kinds & {Kind.EVENT, Kind.CAST}:
                    pass_on(connection, frame, *attachments)

        monkeypatch.setattr(MemoryConnection, "_pass_on", maybe)
