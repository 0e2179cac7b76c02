"""What the dispatcher knows of the clients that serve at its node. `fdn.forwarding.client_switch` has the rest."""

from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

from fdn.handlers.services import Method
from fdn.handlers.worker_tasks import WorkerTasks
from fdn.runtime.data.data_plane import Origin
from fdn.runtime.data.outlets import Outlet
from fdn.transports.wire.envelope import Envelope, Kind, MetaKey

__all__ = ("INSTANCE", "PINNED", "ClientTarget", "NamingOrigin", "is_misrouted")

# Plain numbers: looking up an enum member costs as much as making an envelope.
INSTANCE: Final = int(MetaKey.INSTANCE)
PINNED: Final = int(MetaKey.PINNED)
_WINDOW: Final = int(MetaKey.WINDOW)


class ClientTarget(Protocol):
    """One target that clients of this node serve."""

    @property
    def sole(self) -> WorkerTasks | None:
        """The mailbox of its client, if it has exactly one."""

    def choose(self, meta: Mapping[int, Any] | None) -> Method | None:
        """Return the method of the instance that gets a message, or None if no instance may take it."""

    def any_method(self) -> Method:
        """Return the method of one of its clients."""


def is_misrouted(meta: Mapping[int, Any] | None, instance: str, *, is_sole: bool) -> bool:
    """Return whether a caller that may read a stream must be told which instance serves it."""
    return meta is not None and _WINDOW in meta and meta.get(INSTANCE, instance if is_sole else None) != instance


class NamingOrigin:
    """The origin of a call, for an instance that its caller has not chosen. The reply's first envelope names it."""

    def __init__(self, origin: Origin, instance: str) -> None:
        self.instance = instance
        self.peer = origin.peer
        self.is_client = origin.is_client
        self.withdraw = origin.withdraw
        self.reply = lambda envelope: origin.reply(_named(envelope, instance))
        self.outlet: Callable[[], Outlet] = lambda: _NamingOutlet(origin.outlet(), instance)


class _NamingOutlet:
    def __init__(self, outlet: Outlet, instance: str) -> None:
        self._outlet = outlet
        self._instance: str | None = instance

    def try_send(self, envelope: Envelope) -> bool:
        if is_sent := self._outlet.try_send(envelope if self._instance is None else _named(envelope, self._instance)):
            self._instance = None
        return is_sent

    async def wait_capacity(self) -> None:
        await self._outlet.wait_capacity()


def _named(envelope: Envelope, instance: str) -> Envelope:
    if envelope.kind in (Kind.REPLY, Kind.ITEM, Kind.END):
        envelope.meta = {**(envelope.meta or {}), INSTANCE: instance}
    return envelope
