"""Finds out whether the PUBs at several addresses publish different messages.

A tunnel passes each connection to one address. That suits replicas and standbys, but a SUB misses any other feed.
"""

import asyncio
import contextlib
import itertools
import math
from collections.abc import Sequence
from typing import Final

import zmq

from fdn.transports.endpoint import Endpoint

__all__ = ("FeedSample", "find_different_feeds")

_POLL_S: Final = 0.1
_SAMPLE_S: Final = 60.0
_OVERLAP_S: Final = 2.0  # for which both PUBs must publish, because a replica may lag
_MESSAGES_MAX: Final = 2000  # of one sample
_MESSAGES_PER_POLL_MAX: Final = 500


class FeedSample:
    """The digests of one PUB's messages. Pure."""

    def __init__(self) -> None:
        self._digests: set[int] = set()
        self._first_bytes: set[bytes] = set()
        self._first_at = math.inf
        self._last_at = -math.inf
        self._has_gaps = False

    def add(self, messages: Sequence[Sequence[bytes]], now: float) -> None:
        """Note the messages of one poll."""
        self._has_gaps |= len(messages) >= _MESSAGES_PER_POLL_MAX or len(self._digests) >= _MESSAGES_MAX
        for frames in messages:
            self._first_at = min(self._first_at, now)
            self._last_at = now
            self._first_bytes.add(frames[0][:1])
            if not self._has_gaps:
                self._digests.add(hash(tuple(frames)))

    def overlaps(self, other: "FeedSample") -> bool:
        """Return whether both PUBs have published at the same time for long enough to compare them."""
        return min(self._last_at, other._last_at) - max(self._first_at, other._first_at) >= _OVERLAP_S

    def differs_from(self, other: "FeedSample") -> bool:
        """Return whether the PUBs have no message in common. Samples with gaps can differ only in their topics."""
        if self._has_gaps or other._has_gaps:
            return self._first_bytes.isdisjoint(other._first_bytes)
        return self._digests.isdisjoint(other._digests)


async def find_different_feeds(endpoints: Sequence[Endpoint]) -> tuple[Endpoint, Endpoint] | None:
    """Subscribe to each PUB for a while. Return two addresses whose feeds differ, or None."""
    now = asyncio.get_running_loop().time
    ends_at = now() + _SAMPLE_S
    samples = {it: FeedSample() for it in endpoints}
    undecided = [*itertools.combinations(samples, 2)]
    with contextlib.ExitStack() as stack:
        context: zmq.Context[zmq.Socket[bytes]] = stack.enter_context(zmq.Context())
        subscribers = {it: stack.enter_context(context.socket(zmq.SUB)) for it in samples}
        for endpoint, subscriber in subscribers.items():
            subscriber.linger = 0
            subscriber.ipv6 = endpoint.is_ipv6
            subscriber.subscribe(b"")
            subscriber.connect(str(endpoint))
        while undecided and now() < ends_at:
            await asyncio.sleep(_POLL_S)
            for endpoint, subscriber in subscribers.items():
                samples[endpoint].add(_waiting_messages(subscriber), now())
            for one, other in [*undecided]:
                if samples[one].overlaps(samples[other]):
                    if samples[one].differs_from(samples[other]):
                        return one, other
                    undecided.remove((one, other))
    return None


def _waiting_messages(subscriber: "zmq.Socket[bytes]") -> list[list[bytes]]:
    messages: list[list[bytes]] = []
    with contextlib.suppress(zmq.Again):
        while len(messages) < _MESSAGES_PER_POLL_MAX:
            messages.append(subscriber.recv_multipart(zmq.NOBLOCK))
    return messages
