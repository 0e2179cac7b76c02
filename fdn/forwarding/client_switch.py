"""Gives each call or cast that reaches this node to one instance of its target: a client, or the node's own handler.

A message names the instance that its sender has chosen. It goes there, unless that client has gone, drains, is blocked,
or is full while another instance is free. The routing table says which other instances may take it. Wire format:
spec 0001, section 4.7.

A key, a pin, a match or a refusal *binds* a job to some of the instances. Such a job waits in one client's mailbox,
so it keeps its order there, and delays no job for another client. Any other job waits in its target's *shared queue*,
from which the first client with a free slot takes it. Each client gets its jobs in the order of their arrival.

A call that has been sent is never revoked. So a client that has been silent must first reply to a ping, if another
instance could take the job. The shared queue waits a moment for that reply, and then passes the client by.
"""

import collections
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from fdn.calls.switch import SwitchedCall
from fdn.forwarding.client_jobs import ClientJobs, ForwardedJob
from fdn.handlers.client_instances import INSTANCE, PINNED
from fdn.handlers.dispatch import Dispatcher
from fdn.handlers.services import Method
from fdn.messages.preferred_client import NAMED_CLIENT, PREFERRED_CLIENT
from fdn.registry.routing_table import RegistryDirectory
from fdn.runtime.data.data_plane import Origin
from fdn.runtime.data.send_options import key_of
from fdn.transports.wire.envelope import Envelope, MetaKey
from fdn.values.unfit_arguments import REFUSED_BY, refusers_of

__all__ = ("TargetSwitch", "choose_again")

_OWN: Final = ""  # the id of the node's own handler
_HEADERS: Final = int(MetaKey.HEADERS)
_REQUEST_STREAM: Final = int(MetaKey.REQUEST_STREAM)
_KEY: Final = int(MetaKey.PARTITION_KEY)
_FILTERING: Final = frozenset((int(MetaKey.MATCH), REFUSED_BY))
_EXCLUDING: Final = _FILTERING | {PINNED, _HEADERS}  # may rule out a target's only instance; a header may name a client


class TargetSwitch:
    """The instances of one target on this node, of which at least one is a client.

    Attributes:
        registered: The mailboxes of its registrations, oldest first. Call `on_change` after a change.
        waiting: The shared queue. A job there counts in the backlog of the client that was chosen for it.
        sole: The mailbox of its client, if it has exactly one.
    """

    def __init__(self, target: str, dispatcher: Dispatcher, table: RegistryDirectory, node: str) -> None:
        self.registered: list[ClientJobs] = []
        self.waiting: collections.deque[ForwardedJob] = collections.deque()
        self.sole: ClientJobs | None = None
        self._target = target
        self._dispatcher = dispatcher
        self._own_method = dispatcher.own_method
        self._table = table
        self._node = node
        self._clients: dict[str, ClientJobs] = {}  # by id; of a client's connections, the newest one counts
        self._unbound: list[str] = []  # the instances that may take an unbound job
        self._unbound_at: tuple[int, bool] | None = None  # the table's revision, and whether the node has a handler
        # Stride scheduling: the virtual time of each instance's next turn, and that of the last turn.
        self._turns: dict[str, float] = {}
        self._last_turn = 0.0

    def on_change(self) -> None:
        """Note that a client has come, has gone, drains, or has changed its liveness."""
        self._clients = {it.id: it for it in self.registered if not it.is_drained}
        self.sole = next(iter(self._clients.values())) if len(self._clients) == 1 else None
        self._turns = {id: at for id, at in self._turns.items() if id in self._clients or id == _OWN}
        self._unbound_at = None

    @property
    def is_shared(self) -> bool:
        """Whether the target has several instances here."""
        return len(self._clients) + (self._own_method(self._target) is not None) > 1

    def any_method(self) -> Method:
        return self.registered[0].service.methods[self._target]

    def choose(self, meta: Mapping[int, Any] | None) -> Method | None:
        if not (ids := self.candidates(meta)):
            return None
        chosen: str | None
        if len(ids) == 1:
            chosen = ids[0]
        elif not ((chosen := _named(meta)) in ids and (chosen == _OWN or self._clients[chosen].is_free)):
            chosen = self._in_turn(list(filter(self._is_free, ids)) or ([chosen] if chosen in ids else ids))
        return self._clients[chosen].service.methods[self._target] if chosen else self._own_method(self._target)

    def candidates(self, meta: Mapping[int, Any] | None) -> list[str]:
        """Return the ids of the instances that may take a message. All unbound messages get the same list object."""
        if meta and (_KEY in meta or not _EXCLUDING.isdisjoint(meta)):
            if (pinned := _pinned(meta)) is not None:
                return [pinned] if self._has(pinned) else []
            if not _FILTERING.isdisjoint(meta) or (_KEY in meta and self.is_shared):
                selected = self._select(meta)
                return self._unbound if key_of(meta) is None and selected == self.candidates(None) else selected
        if self._unbound_at != (state := (self._table.index.revision, self._own_method(self._target) is not None)):
            self._unbound_at = state
            # The table follows a new registration a moment later.
            self._unbound = self._select({}) or self._usable([*filter(self._has, (_OWN, *self._clients))])
        return self._unbound

    def begin_local(
        self, call: SwitchedCall, here: Origin, envelope: Envelope, began: float, deadline_at: float
    ) -> ForwardedJob | None:
        """Choose an instance for a call of this node's gateway, and queue the call. See `ClientJobs.begin_local`."""
        meta, sole = envelope.meta, self.sole
        if sole is not None and self._own_method(self._target) is None and (not meta or _EXCLUDING.isdisjoint(meta)):
            if (forwarded := sole.begin_local(call, here, envelope, began, deadline_at)) is not None:
                sole.queue(forwarded)
            return forwarded
        if (method := self.choose(meta)) is None:
            return None
        client = method.workers if isinstance(method.workers, ClientJobs) else None
        forwarded = None if client is None else client.begin_local(call, here, envelope, began, deadline_at)
        if forwarded is not None:
            self.enqueue(forwarded)
        elif self.is_shared:  # so that the call takes no second turn
            envelope.meta = {INSTANCE: _OWN if client is None else client.id, **(meta or {})}
        return forwarded

    def may_get_jobs(self, client: ClientJobs) -> bool:
        """Return whether a job of the shared queue may yet go to a client."""
        return bool(self.waiting) and client.id in self.candidates(None)

    def enqueue(self, forwarded: ForwardedJob) -> None:
        """Queue a job for the client that has been chosen for it, and send what can be sent."""
        client = forwarded.jobs
        if self.sole is client and self._own_method(self._target) is None:
            client.queue(forwarded)
            return
        ids = self.candidates(forwarded.message.meta)
        forwarded.may_move = len(ids) > 1
        if not forwarded.may_move or ids is not self._unbound:
            client.queue(forwarded)
            return
        self.waiting.append(forwarded)
        client.shared += 1
        if client.can_send and client.is_silent:
            client.ping()
        self.flush()

    def flush(self) -> None:
        """Send the jobs of the shared queue, as far as clients can take them."""
        while self.waiting and self.send_oldest():
            pass

    def send_oldest(self, freed: ClientJobs | None = None) -> bool:
        """Give the oldest job of the shared queue to a client, and return whether one has taken it.

        Args:
            freed: A client that has a free slot. It saves the search for one.
        """
        forwarded, ids = self.waiting[0], self.candidates(None)
        chosen = forwarded.jobs
        if chosen.id in ids and chosen.may_take(forwarded):
            if not chosen.is_silent:
                freed = chosen
            elif chosen.ping():
                return False
        if freed is None or freed.id not in ids or freed.is_silent or not freed.may_take(forwarded):
            free = [it for id in ids if id and (it := self._clients[id]).may_take(forwarded)]
            if not (responsive := [it.id for it in free if not it.is_silent]):
                any(it.ping() for it in free)
                return False
            freed = self._clients[self._in_turn(responsive)]
        self.waiting.popleft()
        chosen.shared -= 1
        forwarded.assign(freed)
        freed.begin(forwarded)
        return True

    def take_waiting(self) -> list[ForwardedJob]:
        """Empty the shared queue, and return its jobs."""
        taken, self.waiting = list(self.waiting), collections.deque()
        for forwarded in taken:
            forwarded.jobs.shared -= 1
        return taken

    def place(self, forwarded: ForwardedJob) -> None:
        """Choose again for a job that has not run."""
        method = self.choose(forwarded.message.meta)
        if method is not None and isinstance(method.workers, ClientJobs):
            forwarded.assign(method.workers)
            self.enqueue(forwarded)
        else:
            self._dispatcher.pass_on(forwarded.ensure_job(), method)

    def _select(self, meta: Mapping[int, Any]) -> list[str]:
        """Return the instances that the table allows for a message's key, match and refusers."""
        has_key, refusers, named = key_of(meta) is not None, refusers_of(meta), _named(meta)
        # The sender has hashed the key over the instances of all nodes.
        is_owner = has_key and named is not None and self._has(named) and (named or self._node) not in refusers
        if is_owner and named is not None and not (named and self._clients[named].loses_keys):
            return [named]
        if not has_key:
            return self._usable(self._allowed(meta, refusers))
        frozen = [it.id for it in self._clients.values() if it.loses_keys]
        return (frozen and self._allowed(meta, (*refusers, *frozen))) or self._allowed(meta, refusers)

    def _allowed(self, meta: Mapping[int, Any], avoided: tuple[str, ...]) -> list[str]:
        """Query the table, which follows a change a moment later, and keeps a drained client until it unsubscribes."""
        while True:
            ids = self._table.choices_on(self._node, self._target, {**meta, REFUSED_BY: avoided})
            if not (gone := [id or self._node for id in ids if not self._has(id)]) or gone[0] in avoided:
                return list(filter(self._has, ids))
            avoided = (*avoided, *gone)

    def _usable(self, ids: list[str]) -> list[str]:
        """Leave out the draining and the blocked clients, unless they are the last resort."""
        staying = [id for id in ids if not (id and self._clients[id].is_draining)] or ids
        return [id for id in staying if not (id and self._clients[id].is_blocked)] or staying

    def _has(self, id: str) -> bool:
        return id in self._clients if id else self._own_method(self._target) is not None

    def _is_free(self, id: str) -> bool:
        if id:
            return self._clients[id].is_free
        own = self._own_method(self._target)
        return own is not None and own.workers is not None and own.workers.load < 1

    def _in_turn(self, ids: list[str]) -> str:
        """Choose among some instances in turn, by their weights."""
        turns = self._turns
        chosen = min(ids, key=lambda id: turns.get(id, 0.0))
        self._last_turn = max(self._last_turn, turns.get(chosen, 0.0))
        turns[chosen] = self._last_turn + 1 / self._weight_of(chosen)
        return chosen

    def _weight_of(self, id: str) -> int:
        if id:
            return self._clients[id].options.weight
        own = self._table.index.serving_by_id(self._target).get(self._node)
        return 1 if own is None else own.weight


def choose_again(switches: Collection[TargetSwitch], gone: Iterable[ClientJobs] = ()) -> None:
    """After a change of some targets' clients, choose again for all jobs that wait for them, oldest first."""
    waiting: list[ForwardedJob] = []
    for switch in switches:
        switch.on_change()
        waiting += switch.take_waiting()
    for client in (*gone, *(client for switch in switches for client in switch.registered)):
        waiting += client.take_waiting()
    for forwarded in sorted(waiting):
        forwarded.jobs.switches[forwarded.message.to].place(forwarded)


def _pinned(meta: Mapping[int, Any]) -> str | None:
    """Return the id of the only instance that may take a message, or None."""
    pinned = meta.get(INSTANCE) if PINNED in meta else _header(meta, NAMED_CLIENT)
    return pinned if isinstance(pinned, str) else None


def _named(meta: Mapping[int, Any] | None) -> str | None:
    """Return the id of the instance that a message's sender prefers, or None."""
    if not meta:
        return None
    named = (_REQUEST_STREAM in meta and _header(meta, PREFERRED_CLIENT)) or meta.get(INSTANCE)
    return named if isinstance(named, str) else None


def _header(meta: Mapping[int, Any], name: str) -> object:
    headers = meta.get(_HEADERS)
    return headers.get(name) if isinstance(headers, dict) else None
