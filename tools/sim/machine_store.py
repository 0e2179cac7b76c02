"""The production state machine under simulated Raft: sessions, keys, wait queues and the leader's leases.

Operations: `command` appends an encoded command to the log. `get` reads a key. `claim` reads a claim, given as [kind,
name, number]. `line` reads the values of a wait queue's holders, given as [kind, name]. `renew` renews a session's
lease on the leader; other members reply None.
"""

from typing import Any

from fdn.consensus.claims import ClaimKind
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import ExpireSessions, Get, MachineLimits, encode_command
from fdn.consensus.machine.leases import Leases
from fdn.consensus.machine.machine import Machine
from fdn.consensus.raft.messages import Entry
from tools.sim.state_machine import Request, StateMachine

__all__ = ("MachineStore",)


class MachineStore(StateMachine):
    """The production state machine and leases, behind the simulator's `StateMachine` interface.

    Args:
        data: A snapshot from `dump`.
    """

    def __init__(self, data: bytes = b"") -> None:
        self.machine = Machine(MachineLimits(), on_session=self._on_session)
        if data:
            self.machine.load([data])
        self._leases = Leases()
        self._leads = False
        self._now = 0.0
        self._expiring: tuple[LogIndex, ...] = ()

    def on_entry(self, entry: Entry, now: float) -> Any:
        self._now = now
        return self.machine.apply(entry)

    def dump(self) -> bytes:
        return b"".join(self.machine.dump())

    def command(self, client: str, request: Request) -> bytes | None:
        return request.input if request.op == "command" else None

    def read(self, request: Request, now: float) -> Any:
        match request.op:
            case "get":
                rows = self.machine.get(Get(request.key))
                return rows[0].value if rows else None
            case "claim":
                kind, name, number = request.input
                line = self.machine.wait_queues.get(ClaimKind(kind), name)
                return None if line is None else line.find(number)
            case "line":
                line = self.machine.wait_queues.get(*request.input)
                return [] if line is None else [holder.value.decode() for holder in line.holders]
            case "renew":
                return self._leases.renew(request.input, now) if self._leads else None
            case _:
                raise ValueError(f"no operation {request.op!r}; expected command, get, claim, line or renew")

    def on_role(self, leads: bool, now: float) -> None:
        if leads and not self._leads:
            self._leases.become_leader(self.machine.sessions, now)
        elif not leads:
            self._leases.become_follower()
        self._leads = leads

    def next_deadline(self) -> float | None:
        return self._leases.next_deadline()

    def due(self, now: float) -> bytes | None:
        self._expiring = self._leases.expired(now)
        return encode_command(ExpireSessions(self._expiring)) if self._expiring else None

    def undone(self, now: float) -> None:
        self._leases.retry_expiry(self._expiring, now)

    def _on_session(self, number: LogIndex, ttl_s: float | None) -> None:
        if ttl_s is None:
            self._leases.close(number)
        elif self._leads:
            self._leases.open(number, ttl_s, self._now)
