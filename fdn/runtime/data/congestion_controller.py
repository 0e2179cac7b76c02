"""The congestion controller of the data plane's links: the driver of the pure cores in `fdn.runtime.flow`.

It polls the links in use, and applies the windows, batch sizes and lane counts that the cores choose. It adds no cost
per message, because it reads only existing counters and the replies to its probes. A link with little traffic is not
probed, and uses all of its credit.

Probes and their replies are `CORE` envelopes to `fdn.probe` (docs/spec/0001-wire.md, section 6.1). A probe overtakes
our send queue, but nothing that has left it. So a reply gives the round trip and the receiver's count of consumed
messages. It also confirms that everything that had left before the probe was received.

Terms:

- *Credit* is the window of messages and bytes that the receiver allows. It renews the window in *steps*, one grant
  each.
- *Lanes* are parallel links to one peer. Lane 0 is the link `first`, and the other lanes are its `siblings`.
- *Stripes* are parallel connections of one link, for the chunks of large messages.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from fdn.runtime.diagnostics.facts import Fact, LinkCongested, LinkRelieved
from fdn.runtime.flow.congestion_window import CongestionSample, CongestionWindow
from fdn.runtime.flow.tuner import BATCH_BYTES_MAX, LinkTuner, TunerSample
from fdn.runtime.links.link import Link
from fdn.runtime.links.sessions import Session
from fdn.scopes.background import cancel
from fdn.settings import DataSettings
from fdn.transports.credit import STEPS_MAX, STEPS_MIN
from fdn.transports.transport import Connection, ConnectionStats
from fdn.transports.wire.envelope import Envelope, Kind

if TYPE_CHECKING:
    from fdn.runtime.data.lanes import Lanes
    from fdn.runtime.stats import FlowStats

__all__ = ("PROBE", "CongestionController")

PROBE: Final = "fdn.probe"
_BUSY_S: Final = 0.05  # between two polls while any link is in use
# Between two polls while no link is in use.
_IDLE_S: Final = 0.5
_RESTING_S: Final = 2.0
_RESTS_AFTER_S: Final = 10.0  # without a new or busy link, after which polls are `_RESTING_S` apart
_FEW_LINKS: Final = 32  # up to this many links, each poll visits the quiet links too
_QUIET_LINK_S: Final = 0.005  # per link: with many links, the time between two polls of all of them
_QUIET_MESSAGES_MAX: Final = 32  # a link that sends no more messages than this between two polls counts as quiet
_QUIET_BYTES_MAX: Final = 64 * 1024
_MESSAGES_MIN: Final = 64  # the smallest congestion window, unless the peer's credit is smaller
_BYTES_MIN: Final = 128 * 1024
_IDLE_AFTER_S: Final = 1.0  # a link is idle after this long without traffic
_LATE_S: Final = 0.25  # a reply that is missing for longer counts as a round trip of its current age
_LONG_S: Final = 0.005  # the round trip from which TCP's usual window of 3 MiB carries less than 5 Gbit/s
_LONG_STEPS: Final = 16  # grants per window on such a link: with two grants, half of its window would stay unused
_PROBE_TIMEOUT_S: Final = 5.0  # after this long a probe counts as lost, and another is sent
_encode: Final = msgspec.msgpack.Encoder().encode
# A probe is (link epoch, probe number, requested grants per window).
_probe_decoder: Final = msgspec.msgpack.Decoder(tuple[int, int, int])
# A reply is (link epoch, probe number, granted steps, messages received, messages consumed).
_reply_decoder: Final = msgspec.msgpack.Decoder(tuple[int, int, int, int, int])


class _LinkEpochState:
    """The congestion control state of one link epoch, which is one connection of a link."""

    __slots__ = (
        "before",
        "cwnd",
        "epoch",
        "held_back",
        "last_reply",
        "mark",
        "message_bytes",
        "number",
        "polled_at",
        "probed_at",
        "rate",
        "rtt_s",
        "steps",
        "stripes",
        "used_at",
    )

    def __init__(self, link: Link, backlog_s: float, now: float, stats: ConnectionStats) -> None:
        self.epoch = link.epoch
        self.cwnd = CongestionWindow(backlog_s)
        # An idle sample without traffic, which makes the handshake's duration the first round trip.
        self.cwnd.on_sample(CongestionSample(now, True, 0, False, 0, link.handshake_s or None, 0))
        # the connection's counters at the last poll, and that poll's time
        self.before, self.polled_at = stats, now
        # the number of the latest probe
        self.number = 0
        self.message_bytes = 1  # the mean of the last sample that had messages
        self.probed_at: float | None = None  # the send time of the probe in flight
        self.mark: int | None = None  # the `LaneTable.mark` that the probe's reply confirms
        self.rtt_s: float | None = None  # a measured round trip that no sample includes yet
        # the time of the last reply, and its count of consumed messages
        self.last_reply: tuple[float, int] | None = None
        self.rate: float | None = None  # messages consumed per second, between the last two replies
        # the messages and bytes of the peer's credit that the link must not use
        self.held_back = (0, 0)
        # The time of the last poll that found the link not quiet.
        self.used_at = float("-inf")
        self.steps = STEPS_MIN  # the grants per credit window that the peer has confirmed
        self.stripes = 1  # parallel connections for large messages, as chosen by `_choose_stripes`


class CongestionController:
    """Probes the links in use, and adjusts their windows, batch sizes and lanes.

    All methods belong to the data plane's loop. A window shrinks in this cycle:

    1. A poll feeds the link's counters to its `CongestionWindow`, which chooses a `share` of the credit.
    2. The next probe asks the peer for enough steps per window that this share spans two of them.
    3. The reply confirms the steps, and brings the round trip and the consumption rate for the next sample.
    4. `_apply` holds back the rest of the credit, as far as the confirmed steps allow. At `STEPS_MIN` it holds back
       nothing.

    Args:
        links: Yields all outgoing links.
        lanes_of: Returns the `Lanes` that a link belongs to, or None if they have not been created.
    """

    def __init__(
        self,
        links: Callable[[], Iterator[Link]],
        lanes_of: Callable[[Link], Lanes | None],
        settings: DataSettings,
        loop: asyncio.AbstractEventLoop,
        publish: Callable[[Fact], None],
    ) -> None:
        self._links = links
        self._lanes_of = lanes_of
        self._is_enabled = settings.adapt != "off"
        self._tunes_lanes = settings.adapt == "lanes"
        self._backlog_s = settings.backlog_s
        self._bytes_min = _BYTES_MIN + 2 * settings.chunk_bytes * (settings.stripes - 1)  # keeps every stripe busy
        self._stripes = settings.stripes
        # Stripes are added automatically only if adaptation is on, and the user has left `stripes` at 1.
        self._stripes_max = settings.stripes_max if self._is_enabled and settings.stripes == 1 else 1
        self._loop = loop
        self._publish = publish
        self._flows: dict[Link, _LinkEpochState] = {}
        self._tuners: dict[Link, LinkTuner] = {}  # by lane 0
        self._busy: dict[Link, None] = {}  # lane 0 of the links in use
        self._full_poll_at = 0.0
        self._is_closed = False
        self._rests_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Poll the links at intervals, until none is open. Call it whenever a link opens."""
        now = self._loop.time()
        was_resting, self._rests_at = now >= self._rests_at, now + _RESTS_AFTER_S
        if (self._timer is None or was_resting) and not self._is_closed:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(_IDLE_S / 2, self._poll)

    def close(self) -> None:
        """Stop polling. Idempotent."""
        self._is_closed = True
        cancel(self._timer)
        self._timer = None

    def flow(self, link: Link) -> "FlowStats":
        """Return the congestion control state of an open link, with the reasons for each choice."""
        from fdn.runtime.stats import FlowStats

        flow, tuner = self._flows.get(link), self._tuners.get(link.first or link)
        cwnd = flow.cwnd if flow is not None and flow.epoch == link.epoch else CongestionWindow(self._backlog_s)
        lanes = self._lanes_of(link)
        active = 1 if lanes is None else lanes.active
        # `link.credit` is the peer's window as (messages, bytes); 0 means no limit.
        window = link.credit[0]
        used = _part(window, cwnd.share if self._is_enabled else 1.0, _MESSAGES_MIN)
        batch_bytes = BATCH_BYTES_MAX if tuner is None else tuner.batch_bytes
        tunes = tuner is not None and self._tunes_lanes
        explain = [
            f"window: {used} of {window} messages: {cwnd.why}" if window else "window: the peer sets no limit",
            f"batch: {batch_bytes} bytes: " + ("as set" if tuner is None else tuner.why_batch),
            f"lanes: {active} in use: " + (tuner.why_lanes if tuner is not None and tunes else "as set"),
        ]
        if flow is not None and flow.epoch == link.epoch and flow.stripes > 1:
            explain.append(
                f"stripes: large messages may use {flow.stripes} connections: the round trip is "
                f"{1000 * cwnd.min_rtt_s:.0f} ms"
            )
        if lanes is not None and lanes.why:
            explain.append(f"the last message took lane {lanes.last}: {lanes.why}")
        return FlowStats(
            rtt_us=round(1e6 * cwnd.rtt_s),
            rtt_min_us=round(1e6 * cwnd.min_rtt_s),
            share=round(cwnd.share, 4),
            window_messages=used,
            batch_bytes=batch_bytes,
            lanes=active,
            congested=cwnd.congested,
            explain=tuple(explain),
        )

    # -- probes

    def on_probe(self, session: Session, envelope: Envelope) -> bool:
        """Reply to a peer's probe of one of its connections to us. Return False if the envelope is not a probe."""
        try:
            epoch, number, steps = _probe_decoder.decode(envelope.body)
        except ValueError, RecursionError:
            return False
        if epoch == session.hello.epoch:
            grant = session.grant
            grant.steps = max(STEPS_MIN, min(STEPS_MAX, steps))
            reply = (epoch, number, grant.steps, grant.messages_received, grant.messages_consumed)
            session.reply(Envelope(Kind.CORE, PROBE, body=msgspec.Raw(_encode(reply))))
        return True

    def on_reply(self, links: Iterable[Link], envelope: Envelope) -> bool:
        """Process the reply to one of our probes. Return False if the envelope is not such a reply.

        Args:
            links: Our links to the peer that has replied.
        """
        try:
            epoch, number, steps, _, consumed = _reply_decoder.decode(envelope.body)
        except ValueError, RecursionError:
            return False
        for link in links:
            flow = self._flows.get(link)
            if flow is None or flow.epoch != epoch or link.epoch != epoch:
                continue
            if flow.probed_at is None or flow.number != number:
                break  # a late or unsolicited reply
            now = self._loop.time()
            flow.rtt_s, flow.probed_at = now - flow.probed_at, None
            if flow.last_reply is not None and now > flow.last_reply[0]:
                flow.rate = max(0, consumed - flow.last_reply[1]) / (now - flow.last_reply[0])
            flow.last_reply = now, consumed
            flow.steps = max(STEPS_MIN, min(STEPS_MAX, steps))
            lanes = self._lanes_of(link)
            if lanes is not None and flow.mark is not None:
                lanes.table.on_received(link.lane, flow.mark)
            if link.connection is not None:
                self._choose_stripes(link, link.connection, flow)
                self._apply(link, link.connection, flow)
            break
        return True

    def _probe(self, link: Link, connection: Connection, flow: _LinkEpochState, waiting: int) -> None:
        """Send a probe, unless one is in flight. It also asks the peer for a number of grants per window."""
        now = self._loop.time()
        if flow.probed_at is not None and now - flow.probed_at < _PROBE_TIMEOUT_S:
            return
        lanes = self._lanes_of(link)
        flow.number += 1
        flow.probed_at = now
        # The probe overtakes our queued messages, so its reply does not confirm them.
        flow.mark = None if lanes is None or waiting else lanes.table.mark(link.lane)
        steps = max(_steps(flow.cwnd.share), _LONG_STEPS if flow.stripes * self._stripes > 1 else STEPS_MIN)
        body = msgspec.Raw(_encode((flow.epoch, flow.number, steps)))
        connection.send_exempt(Envelope(Kind.CORE, PROBE, body=body))

    def _choose_stripes(self, link: Link, connection: Connection, flow: _LinkEpochState) -> None:
        """Add stripes to lane 0 of a link with a long round trip.

        Stripes are parallel connections for the chunks of large messages. Unlike lanes, they keep the order of all
        messages.
        """
        if flow.stripes == self._stripes_max or min(flow.cwnd.min_rtt_s, flow.rtt_s or 0.0) < _LONG_S:
            return
        if not link.lane and connection.add_stripes(self._stripes_max):
            flow.stripes = self._stripes_max

    # -- polling

    def _poll(self) -> None:
        """Sample and probe the links, apply the cores' decisions, and schedule the next poll."""
        now = self._loop.time()
        is_full_poll = len(self._flows) <= _FEW_LINKS or now >= self._full_poll_at
        links = self._links() if is_full_poll else [it for first in self._busy for it in (first, *first.siblings)]
        busy = self._busy = {}
        seen: set[Link] = set()
        totals: dict[Link, TunerSample] = {}  # by lane 0
        for link in links:
            connection = link.connection
            if connection is None:
                continue
            seen.add(link)
            stats = connection.stats()
            flow = self._flows.get(link)
            if flow is None or flow.epoch != link.epoch:
                flow = self._flows[link] = _LinkEpochState(link, self._backlog_s, now, stats)
                continue
            before, flow.before = flow.before, stats
            seconds, flow.polled_at = max(1e-3, now - flow.polled_at), now
            messages = stats.messages_sent - before.messages_sent
            size = stats.bytes_sent - before.bytes_sent
            if messages > _QUIET_MESSAGES_MAX or size > _QUIET_BYTES_MAX or stats.queued_messages:
                flow.used_at = now
            first = link.first or link
            if now - flow.used_at < _IDLE_AFTER_S:
                busy[first] = None
            was_congested = flow.cwnd.congested
            self._sample(link, flow, stats, before, messages, seconds)
            # True only if this very poll has found traffic on the link.
            if flow.used_at == now:
                self._probe(link, connection, flow, stats.queued_messages)
            self._apply(link, connection, flow)
            self._report_congestion(link, flow, was_congested, now)
            # `held_up`: the socket has hit its high-water mark since the last poll. `waits`: messages are queued now.
            held_up, waits = stats.hwm_hits > before.hwm_hits, stats.queued_messages > 0
            if (sums := totals.get(first)) is not None:
                size, held_up, waits = size + sums.bytes, held_up or sums.held_up, waits or sums.busy
            totals[first] = TunerSample(seconds, size, held_up, waits)
        if is_full_poll:
            self._full_poll_at = now + max(_IDLE_S, _QUIET_LINK_S * len(seen))
            self._flows = {link: flow for link, flow in self._flows.items() if link in seen}
            self._tuners = {first: tuner for first, tuner in self._tuners.items() if first in totals}
        for first, sample in totals.items() if self._is_enabled else ():
            self._tune(first, sample)
        self._rests_at = now + _RESTS_AFTER_S if busy else self._rests_at
        interval_s = _BUSY_S if busy else _IDLE_S if now < self._rests_at else _RESTING_S
        self._timer = self._loop.call_later(interval_s, self._poll) if self._flows else None

    def _sample(
        self,
        link: Link,
        flow: _LinkEpochState,
        stats: ConnectionStats,
        before: ConnectionStats,
        messages: int,
        seconds: float,
    ) -> None:
        """Feed the link's counters since the last poll to its congestion window."""
        now = flow.polled_at
        if flow.rtt_s is None and flow.probed_at is not None and now - flow.probed_at > _LATE_S:
            flow.rtt_s = now - flow.probed_at  # a lower bound of the round trip
        window, window_bytes = link.credit
        if messages > 0:  # large messages exhaust the bytes long before the count
            flow.message_bytes = max(1, (stats.bytes_sent - before.bytes_sent) // messages)
        window = min(window, max(1, window_bytes // flow.message_bytes))
        retransmitted, link.retransmitted = link.retransmitted, 0
        flow.cwnd.on_sample(
            CongestionSample(
                now=now,
                idle=now - flow.used_at >= _IDLE_AFTER_S,
                consumed=messages if flow.rate is None else round(flow.rate * seconds),
                starved=stats.credit_stalls > before.credit_stalls,
                retransmitted=retransmitted,
                rtt_s=flow.rtt_s,
                window=window,
            )
        )
        flow.rtt_s = None

    def _apply(self, link: Link, connection: Connection, flow: _LinkEpochState) -> None:
        """Apply the congestion window, by holding back a part of the peer's credit.

        The window must span at least two of the peer's grant steps. Otherwise we would wait for a CREDIT that the peer
        sends only after it has consumed more than we may send.
        """
        if not self._is_enabled:
            return
        share = max(flow.cwnd.share, 2 / flow.steps) if flow.steps > STEPS_MIN else 1.0
        messages, size = link.credit
        held_back = messages - _part(messages, share, _MESSAGES_MIN), size - _part(size, share, self._bytes_min)
        if held_back != flow.held_back:
            flow.held_back = held_back
            connection.hold_back(*held_back)

    def _report_congestion(self, link: Link, flow: _LinkEpochState, was_congested: bool, now: float) -> None:
        """Publish a fact if the link has become congested, or has recovered."""
        cwnd = flow.cwnd
        if cwnd.congested and not was_congested:
            self._publish(LinkCongested(now, link.peer, link.channel.value, link.lane, cwnd.why))
        elif was_congested and not cwnd.congested:
            self._publish(LinkRelieved(now, link.peer, link.channel.value, link.lane))

    def _tune(self, first: Link, sample: TunerSample) -> None:
        """Feed a sample of all lanes to their tuner, and apply a changed batch size or lane count."""
        lanes = self._lanes_of(first)
        tuner = self._tuners.get(first)
        if tuner is None:
            active = 1 if lanes is None else lanes.active
            # The lanes in use are both the tuner's initial count and its maximum.
            tuner = self._tuners[first] = LinkTuner(active, active)
        if not tuner.on_sample(sample):
            return
        for link in (first, *first.siblings):
            if link.connection is not None:
                link.connection.limit_batches(tuner.batch_bytes)
        if lanes is not None and self._tunes_lanes:
            lanes.limit(tuner.lanes)


def _steps(share: float) -> int:
    """Return the grants per credit window that are needed to use only `share` of the window."""
    return max(STEPS_MIN, min(STEPS_MAX, math.ceil(2 / share)))


def _part(whole: int, share: float, least: int) -> int:
    """Return `share` of `whole`, but at least `least`, and never more than `whole`."""
    return min(whole, max(least, int(whole * share)))
