"""Access control for messaging: in a cluster with keys, it blocks the messages that a peer may not send.

The guard wraps the handlers of the data plane, so it protects both the dispatcher and the gateway for clients. A node
without keys has no guard, and pays nothing. Allowed actions are cached until the rules change. Denials are not cached.
"""

from collections.abc import Callable, Collection
from typing import Final

from fdn.errors import Denied, to_wire
from fdn.handlers.dispatch import PING
from fdn.messages.payloads import encode
from fdn.parts import DATA_REQUESTS, DURABLE_PREFIX
from fdn.runtime.data.data_plane import Handler, Origin, Ticket
from fdn.runtime.links.sessions import Session
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("AccessGuard",)

_ACKABLE_KINDS: Final = (Kind.CAST, Kind.EVENT)  # in these kinds, a member's nonzero `id` requests an ACK
# Cache limits for allowed names. Past the first, which is per peer and action, new names are checked every time. At the
# second, which is the total, the cache is cleared.
_CACHED_PER_PEER_MAX: Final = 1024
_CACHED_MAX: Final = 32_768


class AccessGuard:
    """Checks each peer's messages against the access rules before their handlers run.

    Args:
        check_access: Takes a peer's id, an action from `fdn.keys.rules.ACTS`, and a name. Returns the denial, or None
            if the action is allowed.

    Attributes:
        check_forwarding: Takes an action, a name and a client's message that the client may send. Returns whether this
            node may forward it too, and the denial if the message would be lost otherwise.
    """

    def __init__(self, node: str, check_access: Callable[[str, str, str], Denied | None]) -> None:
        self._node = node
        self._check_access = check_access
        # allowed names by action and peer; nested, so that a look-up builds no tuple
        self._allowed: dict[str, dict[str, set[str]]] = {}
        self._cached_count = 0
        self.check_forwarding: Callable[[str, str, Envelope], tuple[bool, Denied | None]] | None = None

    def clear_cache(self) -> None:
        """Clear the cache of allowed actions. Call it when the access rules change."""
        for peers in self._allowed.values():
            peers.clear()
        self._cached_count = 0

    def wrap(self, act: str, handler: Handler) -> Handler:
        """Wrap `handler`, so that it gets only messages whose sender may do `act` to the name in `to`."""
        # `peers` is the live cache; `clear_cache` empties it in place.
        peers, admit = self._allowed.setdefault(act, {}), self._admit

        def guarded(origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
            if envelope.to in peers.get(origin.peer, ()) or admit(origin, act, envelope):
                handler(origin, envelope, ticket)

        return guarded

    def check_acked_message(self, origin: Origin, envelope: Envelope) -> Denied | None:
        """Return the denial of a cast or event that requires an ACK, or None if it is allowed."""
        return self._check(origin, "call" if envelope.kind == Kind.CAST else "publish", envelope)

    def _admit(self, origin: Origin, act: str, envelope: Envelope) -> bool:
        """Return whether a message may pass. Reply to a denied message with an ERROR."""
        if envelope.id and envelope.kind in _ACKABLE_KINDS and not origin.is_client:
            return True  # it requires an ACK, so `check_acked_message` checks it
        denied = self._check(origin, act, envelope)
        if denied is not None:
            if act == "publish" and isinstance(origin, Session) and origin.is_client:
                origin.client.on_refused("event.out", envelope, denied)
            # 0: no request awaits a reply
            request_id = envelope.id if origin.is_client or envelope.kind == Kind.CALL else 0
            origin.reply(Envelope(Kind.ERROR, "", request_id, 0, None, encode(to_wire(denied, node=self._node))))
        return denied is None

    def _check(self, origin: Origin, act: str, envelope: Envelope) -> Denied | None:
        """Return the denial of an action, or None if it is allowed. Cache an allowed action."""
        if envelope.to in self.allowed_names(act, origin.peer):
            return None
        is_request = envelope.kind == Kind.CALL and envelope.to in DATA_REQUESTS
        if origin.is_client and (is_request or (act == "serve" and envelope.to.startswith(DURABLE_PREFIX))):
            return None  # the rule depends on the body, so the part checks it
        name = envelope.to.partition("@")[0] if act == "call" else envelope.to  # a rule ignores the `@node` suffix
        # `fdn.map` would check the mapped function against this node's key, not the client's
        if origin.is_client and (act, name) == ("call", "fdn.map"):
            return Denied("only members may call fdn.map", hint="call the service, or submit the task")
        denied = None if (act, name) == ("call", PING) else self._check_access(origin.peer, act, name)
        if denied is None and origin.is_client and self.check_forwarding is not None:
            may_forward, loss = self.check_forwarding(act, name, envelope)
            if not may_forward:
                return loss  # never cached, because the receivers change
        if denied is None:
            self.remember(act, origin.peer, envelope.to)
        return denied

    def allowed_names(self, act: str, peer: str) -> Collection[str]:
        """Return the cached names to which a peer may do `act`."""
        return self._allowed.setdefault(act, {}).get(peer, ())

    def remember(self, act: str, peer: str, name: str) -> None:
        """Cache an allowed action."""
        if self._cached_count >= _CACHED_MAX:  # clients come and go, each with an id of its own
            self.clear_cache()
        allowed = self._allowed.setdefault(act, {}).setdefault(peer, set())
        if len(allowed) < _CACHED_PER_PEER_MAX:
            allowed.add(name)
            self._cached_count += 1
