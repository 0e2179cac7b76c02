"""A background DNS lookup with a file descriptor, so that a client's driver can poll it like a socket.

The client resolves names itself. libzmq would resolve them in its I/O thread, take only the first address, and ignore
IPv6.

While the name server is silent, the client uses the last known addresses, as members do.
"""

import os
import threading

from fdn.transports.resolver import resolver

__all__ = ("NameLookup",)


class NameLookup:
    """One running lookup.

    Attributes:
        descriptor: Becomes readable when the lookup has ended.
    """

    def __init__(self, host: str) -> None:
        self._query = resolver.lookup(host)
        self.descriptor, self._writer = os.pipe()
        self._lock = threading.Lock()
        self._closed = False
        self._query.add_done_callback(self._wake)

    @property
    def done(self) -> bool:
        return self._query.done()

    def hosts(self) -> list[str]:
        """Return the IPv4 addresses, and then the IPv6 addresses in brackets. Raise `OSError` if there is none."""
        found = self._query.result()
        return [each for each in found if ":" not in each] + [f"[{each}]" for each in found if ":" in each]

    def close(self) -> None:
        """Release the descriptor without waiting for the name server."""
        with self._lock:
            self._closed = True
            os.close(self.descriptor)
            os.close(self._writer)

    def _wake(self, query: object) -> None:
        with self._lock:
            if not self._closed:
                os.write(self._writer, b"\0")
