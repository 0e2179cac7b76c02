"""Simulated replicas of quorum registers, and clients that use them and record their history.

The clients drive `QuorumOperation` as a node does. They retry until a timeout, use stand-ins in
a sloppy quorum, and continue read repair after an operation has returned.
"""

import dataclasses
import math
import zlib
from typing import Any, Final

import msgspec

from fdn.consensus.registers.operation import LoadRegister, QuorumOperation, ReplicaRequest, StoreRegister
from fdn.consensus.registers.quorum import Quorum
from fdn.consensus.registers.register_store import Register, RegisterStore, Stamp
from tools.sim.disk import DiskOutcome
from tools.sim.history import History
from tools.sim.history import Operation as Noted
from tools.sim.process import Process

__all__ = ("RegisterClient", "RegisterClientSettings", "RegisterReplica")

_KEYS_MAX: Final = 10_000
_SERIALS_A_LIFE: Final = 1_000_000
_CHECK_BYTES: Final = 4
_HAND_OVER_S: Final = 0.5
_RESEND_S: Final = 0.2
_GIVE_UP_S: Final = 3.0
_REPAIR_S: Final = 1.0  # the longest time for read repair after an operation has returned


class _Kept(msgspec.Struct, frozen=True, array_like=True):
    key: str
    register: Register
    owner: str


_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(_Kept)


class RegisterReplica:
    """The program of one replica. It acknowledges a write only when the write is durable."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._hands_over_at = process.now + _HAND_OVER_S
        self.copies = RegisterStore(_KEYS_MAX, _KEYS_MAX)
        for record in process.disk.records():
            if zlib.crc32(record[_CHECK_BYTES:]) == int.from_bytes(record[:_CHECK_BYTES]):  # else it was torn
                kept = _decoder.decode(record[_CHECK_BYTES:])
                self.copies.store(kept.key, kept.register, kept.owner)

    def on_start(self) -> None:
        """Do nothing: the constructor has read the disk."""

    def on_message(self, sender: str, message: Any) -> None:
        """Handle a client's read or write, or another replica's handoff or its acknowledgement."""
        match message:
            case (serial, key, None, _):
                self._process.send(sender, (serial, self.copies.load(key)))
            case (serial, key, Register() as register, owner):
                body = _encode(_Kept(key, register, owner))

                def done(outcome: DiskOutcome) -> None:
                    assert outcome is DiskOutcome.DURABLE
                    self.copies.store(key, register, owner)
                    self._process.send(sender, (serial, None))

                self._process.persist([zlib.crc32(body).to_bytes(_CHECK_BYTES) + body], done)
            case ((key, stamp), None):
                self.copies.drop_hint(sender, key, stamp)

    def on_tick(self) -> None:
        """Send the registers that are kept for other replicas to their owners (hinted handoff)."""
        self._hands_over_at = self._process.now + _HAND_OVER_S
        for owner in self.copies.owners():
            for key, register in self.copies.hints_for(owner):
                self._process.send(owner, ((key, register.stamp), key, register, ""))

    def next_deadline(self) -> float | None:
        return self._hands_over_at

    def on_greeting(self, sender: str, greeting: Any) -> None:
        """Never called: this process is not dialled."""

    def on_closed(self, peer: str) -> None:
        """It holds no links."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RegisterClientSettings:
    """The settings of a `RegisterClient`.

    Attributes:
        quorum: The replicas, and the numbers of replies that reads and writes need.
        stand_ins: The fallback nodes of a sloppy quorum; None for a strict quorum.
        keys: The keys that the client reads and writes.
        ends_at_s: No operation begins after this much virtual time.
    """

    quorum: Quorum
    stand_ins: tuple[str, ...] | None = None
    keys: tuple[str, ...] = ("a", "b")
    ends_at_s: float


class RegisterClient:
    """The program of one client, which runs one operation at a time.

    Args:
        settings: The client's behaviour.
        history: Records the operations.
        number: The client's number in the history.
        process: The process that runs the program.

    Attributes:
        answered_at: The time of the last completed operation, by the world's clock.
        answered: The stamp of the last acknowledged write to each key.
    """

    def __init__(self, settings: RegisterClientSettings, history: History, number: int, process: Process) -> None:
        self._settings = settings
        self._history = history
        self._number = number
        self._process = process
        self._serial = process.life * _SERIALS_A_LIFE  # a late reply to an earlier run must not match a request
        self._in_flight: dict[int, tuple[ReplicaRequest, float]] = {}  # by serial: the request and its resend time
        self._operation = QuorumOperation(settings.quorum)
        self._key = ""
        self._noted: Noted | None = None
        self._next_at = process.now + 0.1 * process.rng.random()  # when to begin the next one, or to give this one up
        self.answered_at = 0.0
        self.answered: dict[str, Stamp] = {}

    def on_start(self) -> None:
        """Do nothing: the first tick begins the first operation."""

    def on_message(self, sender: str, message: Any) -> None:
        """Handle a replica's reply."""
        serial, register = message
        ask, _ = self._in_flight.pop(serial, (None, 0.0))
        if isinstance(ask, LoadRegister):
            self._send(self._operation.loaded(ask, register))
        elif ask is not None:
            self._operation.stored(ask)
        if self._noted is not None and self._operation.is_done:
            result = self._operation.result
            if self._noted.op == "put":
                self._history.ok(self._noted)
                self.answered[self._key] = result.stamp
            else:
                self._history.ok(self._noted, None if result.value is None else result.value.decode())
            self._noted = None
            self.answered_at = self._process.world.now
            self._next_at = self._process.now + _REPAIR_S * self._process.rng.random() ** 4

    def on_tick(self) -> None:
        now = self._process.now
        if now >= self._next_at:
            self._begin()
            return
        for serial, (ask, again_at) in list(self._in_flight.items()):
            if again_at <= now:
                other = self._operation.failed(ask)
                if other is not None:
                    del self._in_flight[serial]
                self._send([other or ask], None if other is not None else serial)

    def next_deadline(self) -> float | None:
        times = [again_at for _, again_at in self._in_flight.values()]
        return min([*times, self._next_at])

    def on_greeting(self, sender: str, greeting: Any) -> None:
        """Never called: a client is not dialled."""

    def on_closed(self, peer: str) -> None:
        """It holds no links."""

    def _begin(self) -> None:
        settings, rng, now = self._settings, self._process.rng, self._process.now
        self._in_flight.clear()
        self._noted = None  # if the last operation is not over, its outcome is unknown
        if self._process.world.elapsed_s >= settings.ends_at_s:
            self._next_at = math.inf
            return
        self._next_at = now + _GIVE_UP_S
        self._key = rng.choice(settings.keys)
        new: tuple[bytes] | None = None
        if rng.random() < 0.5:
            new = (f"{self._process.name}-{self._process.life}-{self._serial}".encode(),)
        self._noted = self._history.invoke(
            self._number, "get" if new is None else "put", self._key, None if new is None else new[0].decode()
        )
        self._operation = QuorumOperation(
            settings.quorum,
            new,
            rng.getrandbits(60),
            counter_min=0 if settings.stand_ins is None else int(1000 * now),
            stand_ins=settings.stand_ins,
        )
        self._send(self._operation.begin())

    def _send(self, asks: list[ReplicaRequest], serial: int | None = None) -> None:
        for ask in asks:
            if serial is None:
                self._serial += 1
            number = serial or self._serial
            self._in_flight[number] = (ask, self._process.now + _RESEND_S)
            register = ask.register if isinstance(ask, StoreRegister) else None
            owner = "" if ask.node == ask.replica else ask.replica
            self._process.send(ask.node, (number, self._key, register, owner))
