"""Moves a client away from a node that a network partition has cut off.

A *side* is the set of members that one node can still reach. The node notifies the client that it is cut off. Once a
request fails or hangs, or the client publishes or serves, it starts a *search*: on a second connection, it requests the
side of each lost member and seed.

The client moves only under these conditions:

- The other side is larger, in voters and then in members. So the side grows with each move, and a client cannot move in
  circles.
- The other side offers every target of the current side, so no service becomes unreachable. A serving client disregards
  the targets that only clients offer, because those clients move too.
- The callers retry every request in flight, because a move fails those requests.
- No handler of its services runs, because a move cancels the calls.

Wire format: `docs/spec/0001-wire.md`, section 5, "Partitions".
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from fdn.client.bodies import plain_or_none
from fdn.client.client_link import ClientLink
from fdn.client.client_send_queue import QueuedEnvelope
from fdn.client.codec import Kind, Meta, ReceivedEnvelope, encode
from fdn.client.connection import ConnectionListener, Phase
from fdn.client.pending import Pending, ReplyStream
from fdn.client.signals import Signal
from fdn.errors import UNANSWERED, Error, NotFound
from fdn.values.backoff import Backoff

if TYPE_CHECKING:
    from fdn.client.core import Core

__all__ = ("PartitionFailover",)

_MEMBERS: Final = "fdn.node.members"
_SIDE_REQUEST: Final = {"side": True}
_CHECK_S: Final = 0.25  # the interval of the checks; a request that is in flight at two checks counts as hanging
_REPLY_TIMEOUT_S: Final = 2.0  # the timeout for one member's handshake and reply
_BACKOFF: Final = Backoff(0.5, 8.0)  # between two searches
_CANDIDATES_MAX: Final = 8  # the endpoints that one search probes
_HOLD_S_MAX: Final = 3.0  # the longest time that a refused request waits for the result of a search
_POLLS: Final = (".wait", ".watch", ".pull", ".renew")  # system requests that their callers send in a loop


class _Side(NamedTuple):
    """A node's view of its side of a network partition. `targets` holds the CRC-32 of each offered target."""

    is_cut_off: bool
    size: tuple[int, int]  # voters, members
    lost: dict[str, str]  # the coordination endpoints of the unreachable members, by node id
    targets: frozenset[int]
    client_targets: frozenset[int]  # the `targets` that only clients offer


class PartitionFailover(ConnectionListener):
    """The state of one client's search for a larger side. It owns the second connection, and receives its events.

    Its states are:

    - Off (`due_at` is 0): the node is not cut off. `reset` returns here from every state.
    - Requesting (`_side_request` is set), after a notice or for a search: the client's node is asked for its side.
    - Probing (only `_reply_deadline_at` is set): the members in `_untried` are asked for their sides, one at a time.
    - Watching (neither is set): with `found`, the client moves as soon as nothing pins it to its node. While
      `_is_needed` is set, `_check` begins another search after the backoff.

    Attributes:
        due_at: The time of the next `tick`; 0 while the node is not cut off.
        found: The endpoint of a member of a larger side, or empty.
        moves: The number of moves to a larger side.
        changed: Fires when a search has ended, and when the client has left its node.
        retried_targets: The targets and services whose callers retry a request that is lost with its connection.
    """

    def __init__(self, core: "Core", calls: dict[int, Pending], rand: Callable[[], float]) -> None:
        self._core = core
        # The core's own table of pending requests, by id. This class only reads it.
        self._calls = calls
        self._rand = rand
        self.probe_connection = core.connection.make_probe(self)
        self.changed = Signal()
        self.retried_targets: set[str] = set()
        self.due_at = 0.0
        self.moves = 0
        self._side_request: Pending | None = None  # the pending request for the side of the client's own node
        # None until the client's node has reported its side.
        self._own_side: _Side | None = None
        # The endpoints that the current search has not probed yet.
        self._untried: list[str] = []
        # The end of the running request or probe (0 between searches), and the earliest start of the next search.
        self._reply_deadline_at = self._search_at = 0.0
        self._backoff_s = _BACKOFF.first_s
        # The ids of the requests that were in flight at the previous check.
        self._in_flight: set[int] = set()
        # Whether a request has failed or hung, and whether a search has ended since the node's last notice.
        self._is_needed = self._is_decided = False
        self.found = ""

    def on_one_way(self, since: float, now: float) -> float:
        """Start a search, because a cast or event would miss the lost members.

        Return the time until which a message from the time `since` may wait for the move; 0 for no wait.
        """
        side = self._own_side
        # A side with more voters than lost members has the majority, and lacks its leader only during an election.
        if side is None or side.size[0] > len(side.lost):
            return 0.0
        if not self._is_needed:
            self._is_needed, self.due_at = True, now
        return since + _HOLD_S_MAX if not self._is_decided or self._can_move() else 0.0

    def on_notice(self, now: float) -> None:
        """Request the node's side anew, because the node may be cut off, or its side has changed."""
        self._end_search()
        self.found, self._is_decided, self._backoff_s = "", False, _BACKOFF.first_s
        self._request_own_side(now)

    def reset(self) -> None:
        """Stop the search and forget the side, because the node is not cut off, or the client has left it."""
        self._end_search()
        self._own_side, self.found, self._is_needed, self.due_at = None, "", False, 0.0
        self.changed.fire()

    def on_failed(self, error: Error, target: str, now: float) -> bool:
        """Start a search if a partition explains the error. Return whether the request may be retried after a move."""
        # No member of the node's side offers the target, but a member of another side may.
        is_unoffered = isinstance(error, NotFound) and error.facts.get("unoffered") == target
        if not is_unoffered and not isinstance(error, UNANSWERED):
            return False
        if self.due_at:
            self._is_needed, self.due_at = True, now
        return is_unoffered or error.retryable

    def hold_until(self, since: float, deadline_at: float) -> float:
        """Return the time until which a request that was refused at `since` may wait for a move; 0 for no wait."""
        # A call mostly ends long before its deadline, but a stream may pin the client to its node for good.
        streams = (each for each in self._calls.values() if isinstance(each, ReplyStream) and self._pins_client(each))
        if self.found and all(each.deadline_at < deadline_at for each in streams):
            # Leave 5% of the time for the retry.
            return deadline_at - 0.05 * (deadline_at - since)
        if self.due_at and not self._is_decided:
            return since + min(_HOLD_S_MAX, (deadline_at - since) / 2)
        return 0.0

    def tick(self, now: float) -> None:
        """Advance the search, and move if a larger side is known and nothing pins the client to its node."""
        if self._side_request is not None:
            if self._side_request.over or now >= self._reply_deadline_at:
                self._on_own_side(self._side_request, now)
        elif self._reply_deadline_at:
            self.probe_connection.tick(now)
            if now >= self._reply_deadline_at or self.probe_connection.phase not in (Phase.DIALLING, Phase.READY):
                self._try_next(now)
        elif self._can_move():
            self.moves += 1
            connection = self._core.connection
            connection.addresses.prefer(self.found)
            connection.switch_node(
                f"the node at {connection.endpoint} is cut off from its cluster", now, is_warning=True
            )
        if self.due_at and now >= self.due_at:
            self.due_at = now + _CHECK_S
            self._check(now)

    def on_ready(self, channel: str, now: float) -> None:
        """Request the side of the member to which the probe has connected."""
        send_queue = self.probe_connection.links[channel].send_queue
        send_queue.clear()
        # The probe sends only this request, so its id is always 1.
        send_queue.put(QueuedEnvelope(Kind.CALL, _MEMBERS, 1, encode(_SIDE_REQUEST)))

    def on_envelope(self, link: ClientLink, received: ReceivedEnvelope, now: float) -> None:
        """Compare the member's side with the side of the client's node."""
        if received.kind not in (Kind.REPLY, Kind.ERROR) or self._own_side is None:
            return
        own, other = self._own_side, _side_of(plain_or_none(received.body)) if received.kind == Kind.REPLY else None
        # A member that has lost the client's node belongs to its cluster, and confirms the partition.
        if other is None or self._core.connection.node.get("node") not in other.lost:
            self._try_next(now)
        elif other.size > own.size and self._staying_targets(own) <= other.targets:
            self._decide(self.probe_connection.endpoint, now)
        else:
            self._try_next(now)

    def _can_move(self) -> bool:
        if not self.found or any(map(self._pins_client, self._calls.values())):
            return False
        services = self._core.receivers.services.values()
        return not (self._core.connection.links["data"].jobs or any(it.running or it.queued for it in services))

    def _staying_targets(self, own: _Side) -> frozenset[int]:
        """Return the targets that a move would leave behind."""
        if not (services := self._core.receivers.services.values()):
            return own.targets
        import zlib  # a script that meets no partition need not load it

        return own.targets - own.client_targets - {zlib.crc32(name.encode()) for it in services for name in it.targets}

    def _check(self, now: float) -> None:
        """Detect hanging requests, and start a search if one is needed and the backoff has passed."""
        in_flight = {number for number, each in self._calls.items() if each.sent and not self._pins_client(each)}
        self._is_needed = self._is_needed or self._core.serves or not in_flight.isdisjoint(self._in_flight)
        self._in_flight = in_flight
        if self._is_needed and not self._reply_deadline_at and now >= self._search_at:
            self._request_own_side(now)

    def _pins_client(self, pending: Pending) -> bool:
        """Return whether a request in flight pins the client to its node.

        It does if its caller would not retry it, or if the current side can still reply to it.
        """
        if not pending.sent or pending.link or pending.outgoing is None or pending.outgoing.kind != Kind.CALL:
            return False  # an unacknowledged cast or event is sent again to the next node
        target = pending.target.partition("@")[0]
        if target in self.retried_targets or target.rpartition(".")[0] in self.retried_targets:
            return False
        has_retry = (pending.outgoing.meta or {}).get(Meta.RETRIES)
        if pending.channel == "coordination":
            return not has_retry and not target.endswith(_POLLS)
        import zlib  # a script that meets no partition need not load it

        return not has_retry or self._own_side is None or zlib.crc32(target.encode()) in self._own_side.targets

    def _request_own_side(self, now: float) -> None:
        self._reply_deadline_at, self.due_at = now + _REPLY_TIMEOUT_S, now + _CHECK_S
        self._side_request = Pending(_MEMBERS, "coordination", self._core.new_number(), self._reply_deadline_at)
        self._core.call(self._side_request, encode(_SIDE_REQUEST))

    def _on_own_side(self, request: Pending, now: float) -> None:
        """Handle the own node's reply about its side, or the timeout. Begin probing if a search is needed."""
        has_reply = request.over and request.error is None
        self._end_search()
        if not has_reply:
            self._decide("", now)
            return
        self._own_side = _side_of(plain_or_none(request.result()))
        if self._own_side is None or not self._own_side.is_cut_off:
            self.reset()
        elif self._is_needed:
            self._untried = sorted(filter(None, self._own_side.lost.values()), key=lambda _: self._rand())
            self._untried = self._core.connection.addresses.candidates(self._untried, self._core.connection.endpoint)
            del self._untried[_CANDIDATES_MAX:]
            self._try_next(now)

    def _try_next(self, now: float) -> None:
        if self._untried:
            self._reply_deadline_at = now + _REPLY_TIMEOUT_S
            self.probe_connection.probe(self._untried.pop(0), self._core.connection, _REPLY_TIMEOUT_S, now)
        else:
            self._decide("", now)

    def _decide(self, found: str, now: float) -> None:
        """End the search with the endpoint `found`, which is empty after a failure, and extend the backoff."""
        self._end_search()
        self.found, self._is_decided, self._is_needed = found, True, bool(found)
        self._search_at = now + self._backoff_s
        self._backoff_s = _BACKOFF.after(self._backoff_s)
        self.changed.fire()

    def _end_search(self) -> None:
        if self._side_request is not None:
            self._core.forget(self._side_request)
        self._side_request, self._reply_deadline_at, self._search_at = None, 0.0, 0.0
        self.probe_connection.disconnect()


def _side_of(reply: Any) -> _Side | None:
    """Parse a node's side. Return None for an error, or a malformed reply."""
    match reply:
        case {"voters": int(voters), "members": int(members), "lost": dict(lost), "targets": list(targets)}:
            endpoints = {node: each for node, each in lost.items() if isinstance(each, str)}
            return _Side(
                is_cut_off=reply.get("cut_off") is True,
                size=(voters, members),
                lost=endpoints,
                targets=_checksums_of(targets),
                client_targets=_checksums_of(reply.get("client_targets")),
            )
    return None


def _checksums_of(listed: object) -> frozenset[int]:
    return frozenset(each for each in listed if isinstance(each, int)) if isinstance(listed, list) else frozenset()
