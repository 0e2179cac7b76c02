"""Authentication of diallers: the ZAP handler (RFC 27) that libzmq queries at each CURVE handshake.

Every peer without CURVE and an authorised key is refused. libzmq queries the handler only at the handshake, so the
owner of the session must handle a key that is revoked later.
"""

from typing import Final

import zmq

from fdn.transports.channel import Channel
from fdn.transports.keys import Keys
from fdn.transports.zmq.reactor import Reactor, SocketPump

__all__ = ("USER_ID", "ZapHandler", "require_curve")

USER_ID: Final = "User-Id"  # the message property with the user id of the ZAP reply: the peer's key in hexadecimal
_ENDPOINT: Final = "inproc://zeromq.zap.01"
_DOMAIN: Final = b"fdn"


def require_curve(socket: "zmq.Socket[bytes]", keys: Keys) -> None:
    """Make a socket accept only CURVE. Call it before binding; the context needs a `ZapHandler` first."""
    socket.set(zmq.CURVE_SERVER, 1)
    socket.set(zmq.CURVE_SECRETKEY, keys.secret)
    socket.set(zmq.ZAP_DOMAIN, _DOMAIN)


class ZapHandler:
    """Replies to the ZAP requests of all listeners of one context."""

    def __init__(self, context: "zmq.Context[zmq.Socket[bytes]]", reactor: Reactor, keys: Keys) -> None:
        self._keys = keys
        self._socket = context.socket(zmq.ROUTER)
        self._socket.set(zmq.LINGER, 0)
        self._socket.bind(_ENDPOINT)
        self._pump = SocketPump(reactor, self._socket, Channel.COORDINATION, self._read)

    def close(self) -> None:
        """Stop replying, so that no further peer is admitted."""
        self._pump.close()
        self._socket.close(0)

    def _read(self) -> None:
        try:
            frames = self._socket.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return
        requester, _, version, request, domain, address, _, mechanism, *credentials = frames
        key = credentials[0] if mechanism == b"CURVE" and domain == _DOMAIN and credentials else b""
        reason = self._keys.refusal(key) if key else "it has no key"
        reply = (b"400", b"", b"") if reason else (b"200", b"", key.hex().encode())
        self._socket.send_multipart([requester, b"", version, request, *reply, b""], zmq.NOBLOCK)
        if reason:
            self._keys.on_refused("", address.decode("ascii", "replace"), reason)
