"""Host name resolution that survives a silent name server.

Every lookup queries the system resolver on a daemon thread, and concurrent lookups of one name share that query. While
the name server is slow or failing, the last known addresses are used ("serve stale").
"""

import concurrent.futures
import contextlib
import ipaddress
import os
import socket
import threading
from typing import Final, TypeAlias

from fdn.transports.offload import OnDemandExecutor

__all__ = ("Resolver", "addresses_of", "resolver")

_STALE_AFTER_S: Final = 0.25
_NAMES_MAX: Final = 4096
_executor: Final = OnDemandExecutor("resolver", 64, daemon=True)  # getaddrinfo cannot be interrupted

_Query: TypeAlias = concurrent.futures.Future[tuple[str, ...]]


class Resolver:
    """The running queries and last known addresses of a process. Thread-safe.

    Args:
        stale_after_s: How long a lookup of a known name waits for a fresh answer.
    """

    def __init__(self, stale_after_s: float = _STALE_AFTER_S) -> None:
        self._stale_after_s = stale_after_s
        self._lock = threading.Lock()
        self._queries: dict[str, _Query] = {}
        self._known: dict[str, tuple[str, ...]] = {}

    def lookup(self, host: str) -> _Query:
        """Return a future of the addresses of `host`, in the order to try. It fails with `OSError`."""
        with self._lock:
            query = self._queries.get(host)
            if query is None:
                query = concurrent.futures.Future()
                query.set_running_or_notify_cancel()  # shared: no caller may cancel it
                stale = self._known.get(host, ())
                timer = threading.Timer(self._stale_after_s, _settle, (query, stale))
                timer.daemon = True
                if stale:
                    timer.start()
                _executor.submit(self._query, host, query, timer)
                self._queries[host] = query
            return query

    def demote(self, host: str, address: str) -> None:
        """Move an address that could not be connected behind the other addresses of `host`."""
        with self._lock:
            if host in self._known:
                self._known[host] = tuple(sorted(self._known[host], key=address.__eq__))

    def _query(self, host: str, query: _Query, timer: threading.Timer) -> None:
        fresh: tuple[str, ...] = ()
        failure: OSError = socket.gaierror(socket.EAI_NONAME, "not a valid host name")
        try:
            found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
            fresh = tuple(dict.fromkeys(str(address[0]) for *_, address in found))
        except OSError as error:
            failure = error
        except ValueError:
            pass  # IDNA cannot encode the name
        timer.cancel()
        with self._lock:
            del self._queries[host]
            known = self._known.pop(host, ())
            # An unchanged answer keeps the order that `demote` has made.
            addresses = known if failure.errno == socket.EAI_AGAIN or set(fresh) == set(known) else fresh
            if addresses:
                self._known[host] = addresses
                if len(self._known) > _NAMES_MAX:
                    del self._known[next(iter(self._known))]
        _settle(query, addresses or failure)


def _settle(query: _Query, outcome: tuple[str, ...] | OSError) -> None:
    with contextlib.suppress(concurrent.futures.InvalidStateError):  # the first of timer and name server wins
        if isinstance(outcome, OSError):
            query.set_exception(outcome)
        else:
            query.set_result(outcome)


resolver: Final = Resolver()
os.register_at_fork(after_in_child=resolver.__init__)  # type: ignore[misc]  # a child inherits no running query


async def addresses_of(host: str) -> tuple[str, ...]:
    """Return the IP addresses of a host name. An IP address stands for itself.

    Raises:
        OSError: The name does not resolve.
    """
    import asyncio  # the blocking client imports this module and needs no loop

    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        return (host,)
    return await asyncio.wrap_future(resolver.lookup(host))
