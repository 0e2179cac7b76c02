"""Access control for messaging: in a cluster with keys, it stops the messages that a peer is not allowed to send.

It stands before the handlers of the data plane, and so before the gateway for clients and the dispatcher alike. A node
without keys has none, and pays nothing.
"""

from collections.abc import Callable
from typing import Final

from fdn.errors import Denied, to_wire
from fdn.handlers.dispatch import PING
from fdn.messages.payloads import encode
from fdn.parts import DATA_REQUESTS, DURABLE_PREFIX
from fdn.runtime.data.data_plane import Handler, Origin, Ticket
from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("AccessGuard",)

_NUMBERED: Final = (Kind.CAST, Kind.EVENT)  # where a member's `id` says that it wants an ACK
# Cache limits for allowed actions, per peer and in total. Past them, each new action is checked every time.
_OF_ONE_MAX: Final = 1024
_REMEMBERED_MAX: Final = 32_768


class AccessGuard:
    """Checks each peer's messages against the access rules before their handlers run.

    Args:
        node: Our node id, for errors.
        object_to: Why a peer (its id) may not do an act to something; None if it may. See `fdn.keys.rules.ACTS`.
    """

    def __init__(self, node: str, object_to: Callable[[str, str, str], Denied | None]) -> None:
        self._node = node
        self._object_to = object_to
        self._allowed: dict[str, dict[str, set[str]]] = {}  # by act and peer; on every message's way, so no tuples
        self._remembered = 0

    def forget(self) -> None:
        """Other rules are in force now."""
        for peers in self._allowed.values():
            peers.clear()
        self._remembered = 0

    def before(self, act: str, handler: Handler) -> Handler:
        """Wrap `handler`, so that it gets only messages whose sender may do `act` to the name in `to`."""
        peers, may = self._allowed.setdefault(act, {}), self._may

        def guarded(origin: Origin, envelope: Envelope, ticket: Ticket) -> None:
            if envelope.to in peers.get(origin.peer, ()) or may(origin, act, envelope):
                handler(origin, envelope, ticket)

        return guarded

    def objects_to_numbered(self, origin: Origin, envelope: Envelope) -> Denied | None:
        """Why a cast or event that wants an ACK must not be handled; None if it may."""
        return self._object(origin, "call" if envelope.kind == Kind.CAST else "publish", envelope)

    def _may(self, origin: Origin, act: str, envelope: Envelope) -> bool:
        if envelope.id and envelope.kind in _NUMBERED and not origin.is_client:
            return True  # it wants an ACK, which `objects_to_numbered` sees to
        denied = self._object(origin, act, envelope)
        if denied is not None:
            number = envelope.id if origin.is_client or envelope.kind == Kind.CALL else 0  # 0: nothing waits for it
            origin.answer(Envelope(Kind.ERROR, "", number, 0, None, encode(to_wire(denied, node=self._node))))
        return denied is None

    def _object(self, origin: Origin, act: str, envelope: Envelope) -> Denied | None:
        peers = self._allowed.setdefault(act, {})
        if envelope.to in peers.get(origin.peer, ()):
            return None
        is_request = envelope.kind == Kind.CALL and envelope.to in DATA_REQUESTS
        if origin.is_client and (is_request or (act == "serve" and envelope.to.startswith(DURABLE_PREFIX))):
            return None  # the rule depends on the body, so the part checks it
        what = envelope.to.partition("@")[0] if act == "call" else envelope.to  # on whichever node
        if origin.is_client and (act, what) == ("call", "fdn.map"):  # its function would be checked for this node's key
            return Denied("only members may call fdn.map", hint="call the service, or submit the task")
        denied = None if (act, what) == ("call", PING) else self._object_to(origin.peer, act, what)
        if denied is None:
            if self._remembered >= _REMEMBERED_MAX:  # clients come and go, each with an id of its own
                self.forget()
            allowed = peers.setdefault(origin.peer, set())
            if len(allowed) < _OF_ONE_MAX:
                allowed.add(envelope.to)
                self._remembered += 1
        return denied
