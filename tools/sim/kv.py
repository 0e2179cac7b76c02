"""A small key-value state machine for a replicated log, and clients that record their history.

Each client numbers its requests, and the store keeps each client's last number and result. So a duplicated or retried
request takes effect once (Raft dissertation, section 6.3).
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

import msgspec

from fdn.consensus.raft.messages import Entry, EntryKind
from tools.sim.history import History, Operation
from tools.sim.process import Process
from tools.sim.state_machine import Reply, Request, StateMachine

__all__ = ("Command", "KvClient", "KvClientSettings", "KvStore", "Reply", "Request")


class Command(msgspec.Struct, frozen=True, array_like=True):
    """A log entry. `op` is put, delete or cas; the input of a cas is the pair of expected and new value."""

    client: str
    serial: int
    op: str
    key: str
    input: Any = None


class _Image(msgspec.Struct, array_like=True):
    values: dict[str, Any]
    last: dict[str, tuple[int, Any]]


class KvStore(StateMachine):
    """The key-value state machine.

    Args:
        data: A snapshot from `dump`.
    """

    def __init__(self, data: bytes = b"") -> None:
        image = msgspec.msgpack.decode(data, type=_Image) if data else _Image({}, {})
        self._values = image.values
        self._last = image.last

    def get(self, key: str) -> Any:
        return self._values.get(key)

    def apply(self, data: bytes) -> Any:
        """Carry out an encoded command, unless it or a later one of its client was carried out; returns its result."""
        command = msgspec.msgpack.decode(data, type=Command)
        serial, result = self._last.get(command.client, (0, None))
        if command.serial > serial:
            result = self._carry_out(command)
            self._last[command.client] = (command.serial, result)
        return result

    def on_entry(self, entry: Entry, now: float) -> Any:
        """See `StateMachine`."""
        return self.apply(entry.data) if entry.kind is EntryKind.COMMAND else None

    def command(self, client: str, request: Request) -> bytes | None:
        """See `StateMachine`."""
        if request.op == "get":
            return None
        return msgspec.msgpack.encode(Command(client, request.serial, request.op, request.key, request.input))

    def read(self, request: Request, now: float) -> Any:
        """See `StateMachine`."""
        return self.get(request.key)

    def dump(self) -> bytes:
        """Return a snapshot of the whole state. Equal stores give equal bytes."""
        return msgspec.msgpack.encode(_Image(self._values, self._last), order="deterministic")

    def _carry_out(self, command: Command) -> Any:
        match command.op:
            case "put":
                self._values[command.key] = command.input
                return None
            case "delete":
                self._values.pop(command.key, None)
                return None
            case "cas":
                expected, new = command.input
                if self._values.get(command.key) != expected:
                    return False
                self._values[command.key] = new
                return True
            case _:
                raise ValueError(f"no command {command.op!r}; expected put, delete or cas")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class KvClientSettings:
    """The settings of a `KvClient`.

    Attributes:
        servers: The members that the client may send requests to.
        keys: The keys that it uses. Fewer keys make more conflicts, and longer searches for the checker.
        pause_s: The maximum think time between operations.
        patience_s: The timeout of an operation. Its outcome is then unknown, unless every attempt was refused.
        retry_s: The mean backoff after a refusal, before the client tries another member.
        repeat_s: The wait for a reply, before the same request with the same number goes to another member.
        idle_periods: The start and the end of each period in which no operation begins, in virtual seconds.
        ends_at_s: No operation begins after this much virtual time.
    """

    servers: Sequence[str]
    keys: Sequence[str] = ("x", "y", "z")
    pause_s: float = 0.05
    patience_s: float = 1.0
    retry_s: float = 0.02
    repeat_s: float = 0.3
    idle_periods: Sequence[tuple[float, float]] = ()
    ends_at_s: float


class KvClient:
    """The program of one client: it runs random operations, one at a time.

    The client assumes that a refused request had no effect. So paths from clients to members must not duplicate
    messages, because the duplicate could still take effect.

    Args:
        settings: The client's behaviour.
        history: Records the operations.
        number: The client's number in the history.
        process: The process that runs the program.

    Attributes:
        answered_count: The number of successful operations.
        answered_at: The time of the last success, by the world's clock.
    """

    def __init__(self, settings: KvClientSettings, history: History, number: int, process: Process) -> None:
        self._settings = settings
        self._history = history
        self._number = number
        self._process = process
        self._serial = 0
        self._value = 0
        self._known: dict[str, Any] = {}  # what each key was when last seen: a cas that expects it may succeed
        self._server = settings.servers[0]
        self._operation: Operation | None = None
        self._request: Request | None = None
        self._unanswered = 0  # attempts that may have had, or may yet have, their effect
        self._is_silent = False  # the last attempt has had no reply
        self._act_at: float | None = None
        self._gives_up_at = 0.0
        self.answered_count = 0
        self.answered_at = 0.0

    # -- the program

    def on_start(self) -> None:
        self._pause()

    def on_message(self, sender: str, message: Reply) -> None:
        operation = self._operation
        if operation is None or message.serial != self._serial or self._request is None:
            return  # a late or duplicate reply
        if message.refused:
            self._unanswered -= 1
            self._is_silent = False
            self._server = message.leader or self._another(sender)
            self._act_at = self._process.now + self._settings.retry_s * self._process.rng.uniform(0.5, 1.5)
            return
        self._history.ok(operation, message.output)
        self.answered_count += 1
        self.answered_at = self._process.world.now
        if operation.op == "get":
            self._known[operation.key] = message.output
        elif operation.op == "put":
            self._known[operation.key] = operation.input
        self._pause()

    def on_tick(self) -> None:
        now = self._process.now
        if self._operation is not None and now >= self._gives_up_at:
            if not self._unanswered:
                self._history.fail(self._operation)
            self._server = self._another(self._server)
            self._pause()
        elif self._act_at is not None and now >= self._act_at:
            if self._operation is None:
                self._begin()
            if self._operation is not None:
                self._send_request()

    def next_deadline(self) -> float | None:
        deadlines = [at for at in (self._act_at, self._gives_up_at if self._operation else None) if at is not None]
        return min(deadlines, default=None)

    def on_greeting(self, sender: str, greeting: Any) -> None:
        """Never called: a client is not dialled."""

    def on_closed(self, peer: str) -> None:
        """It holds no links."""

    # -- inside

    def _pause(self) -> None:
        self._operation = self._request = None
        self._act_at = self._process.now + self._settings.pause_s * self._process.rng.random()

    def _begin(self) -> None:
        if self._process.world.elapsed_s > self._settings.ends_at_s:
            self._act_at = None
            return
        if any(start <= self._process.world.elapsed_s < end for start, end in self._settings.idle_periods):
            self._pause()
            return
        rng = self._process.rng
        key = rng.choice(self._settings.keys)
        self._serial += 1
        self._value += 1
        value = f"{self._number}-{self._value}"
        op = rng.choice(("get", "get", "put", "cas"))
        input: Any = None
        if op == "put":
            input = value
        elif op == "cas":
            input = [self._known.get(key), value]
        self._operation = self._history.invoke(self._number, op, key, input)
        self._request = Request(self._serial, op, key, input)
        self._unanswered = 0
        self._is_silent = False
        self._gives_up_at = self._process.now + self._settings.patience_s

    def _send_request(self) -> None:
        assert self._request is not None
        if self._is_silent:
            self._server = self._another(self._server)
        self._is_silent = True
        self._act_at = self._process.now + self._settings.repeat_s
        self._unanswered += 1
        self._process.send(self._server, self._request)

    def _another(self, server: str) -> str:
        others = [name for name in self._settings.servers if name != server]
        return self._process.rng.choice(others or [server])
