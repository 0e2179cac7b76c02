"""Simulated clients of locks, semaphores, elections, queues and barriers, which record their history.

Like a node, each client has two sessions. A long-lived session deduplicates its requests. The other session is the
lease of its claims, and expires if the client is paused for too long. While it holds a lock, a client increments a
shared counter by read, wait and write, with or without a fencing token.

A wait may time out if its request gets no reply. The client then closes its lease's session, and waits again.

A waiter sometimes disconnects for a moment. It appends the verdicts about its absence itself, in place of the leader.
"""

import dataclasses
from collections.abc import Callable, Generator, Sequence
from typing import Any, Final

from fdn.consensus.claims import AddClaim, Claim, ClaimKind, PushItem, RemoveClaim
from fdn.consensus.identity import LogIndex
from fdn.consensus.machine import (
    CloseSession,
    Command,
    Failure,
    Guard,
    OpenSession,
    Operation,
    Put,
    SessionCommand,
    SetAbsentWaiters,
    Txn,
    TxnResult,
    encode_command,
)
from fdn.coordination.locks.lease import Lease, LeaseState
from tools.sim.history import History
from tools.sim.history import Operation as Noted
from tools.sim.process import Process
from tools.sim.state_machine import Reply, Request

__all__ = ("BARRIER_SIZE", "COUNTER", "SEMAPHORE_SIZE", "SIZES", "VERBS", "LineClient", "LineClientSettings")

COUNTER: Final = "counter"
SEMAPHORE_SIZE: Final = 3
BARRIER_SIZE: Final = 2
SIZES: Final = {ClaimKind.SEMAPHORE: SEMAPHORE_SIZE, ClaimKind.BARRIER: BARRIER_SIZE}
# the history's names for acquiring and releasing
VERBS: Final = {ClaimKind.QUEUE: ("take", "done"), ClaimKind.BARRIER: ("meet", "part")}
_LONG_S: Final = 10_000.0
_RESEND_S: Final = 0.3  # without a reply, the request is resent after this long
_POLL_S: Final = 0.05  # between two polls of a waiting claim
_TIMEOUTS_S: Final = (0.5, 2.0, _LONG_S)  # the choices for the request timeout of one wait
_ABSENT_SHARE: Final = 0.3  # of the claims
_UNANSWERED: Final = object()

Script = Generator["Request | tuple[Request, float] | float", Any, Any]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LineClientSettings:
    """The settings of a `LineClient`.

    Attributes:
        servers: The members that the client may send requests to.
        kinds: The kinds of claim that it makes.
        ttl_s: The time to live of its lease.
        guarded: Whether writes carry the fencing token.
        clocks_hold: Whether all clocks are correct, so that no lease may expire early.
        ends_at_s: No claim begins after this much virtual time.
    """

    servers: Sequence[str]
    kinds: Sequence[ClaimKind] = (*ClaimKind,)
    ttl_s: float = 1.0
    guarded: bool = True
    clocks_hold: bool = True
    ends_at_s: float


class LineClient:
    """The program of one client that takes locks, permits, leadership and items.

    Its logic is a generator (`_live`). It yields a request, a request with a timeout, or seconds to sleep.

    Args:
        settings: The client's behaviour.
        history: Records the operations.
        number: The client's number in the history.
        process: The process that runs the program.

    Attributes:
        counted: The number of acknowledged writes to the counter.
        failed_waits: The number of waits that timed out, and were retried.
        absences: The number of claims whose owner has disconnected.
        leftovers: The claims of failed waits that still existed after their session was closed.
        answered_at: The time of the last reply, by the world's clock.
    """

    def __init__(self, settings: LineClientSettings, history: History, number: int, process: Process) -> None:
        self._settings = settings
        self._history = history
        self._number = number
        self._process = process
        self._serial = 0
        self._server = settings.servers[number % len(settings.servers)]
        # by serial: request, resend time, callback
        self._in_flight: dict[int, tuple[Request, float, Callable[[Any], None]]] = {}
        self._script: Script = self._live()
        self._wakes_at: float | None = None
        self._session = 0
        self._sequence = 0
        self._lease_session = 0
        self._lease = Lease(0.0, 0.0)
        self._renews_at: float | None = None
        self._expiries: dict[int, Noted] = {}  # of the claims it has, by their number in the history
        self._claims = 0
        self._lives_true = 0.0  # no lease may end before this true time
        self._abandons: Request | None = None  # at `_wakes_at`
        self.counted = 0
        self.failed_waits = 0
        self.absences = 0
        self.leftovers: list[str] = []
        self.answered_at = 0.0

    # -- the program

    def on_start(self) -> None:
        self._go_on(None)

    def on_message(self, sender: str, message: Reply) -> None:
        asked = self._in_flight.get(message.serial)
        if asked is None:
            return  # a duplicate reply
        if message.refused or (message.output is None and asked[0].op == "renew"):
            self._server = message.leader or self._another()
            self._in_flight[message.serial] = (asked[0], self._process.now + _POLL_S, asked[2])
            return
        del self._in_flight[message.serial]
        self.answered_at = self._process.world.now
        asked[2](message.output)

    def on_tick(self) -> None:
        now = self._process.now
        for serial, (request, again_at, done) in list(self._in_flight.items()):
            if again_at <= now:
                self._in_flight[serial] = (request, now + _RESEND_S, done)
                self._process.send(self._server, request)
                self._server = self._another()
        if self._renews_at is not None and self._renews_at <= now:
            self._renew()
        if self._wakes_at is not None and self._wakes_at <= now:
            if self._abandons is not None:
                del self._in_flight[self._abandons.serial]
            self._go_on(None if self._abandons is None else _UNANSWERED)

    def next_deadline(self) -> float | None:
        times = [again_at for _, again_at, _ in self._in_flight.values()]
        return min([at for at in (*times, self._wakes_at, self._renews_at) if at is not None], default=None)

    def on_greeting(self, sender: str, greeting: Any) -> None:
        """Never called: a client is not dialled."""

    def on_closed(self, peer: str) -> None:
        """It holds no links."""

    # -- requests

    def _go_on(self, answer: Any) -> None:
        """Resume the script until it yields its next request, which may have a timeout, or its next sleep."""
        self._wakes_at = self._abandons = None
        try:
            wanted = self._script.send(answer)
        except StopIteration:
            self._renews_at = None
            return
        if isinstance(wanted, Request):
            self._send_request(wanted, self._go_on)
        elif isinstance(wanted, tuple):
            self._abandons, timeout_s = wanted
            self._wakes_at = self._process.now + timeout_s
            self._send_request(self._abandons, self._go_on)
        else:
            self._wakes_at = self._process.now + wanted

    def _send_request(self, request: Request, done: Callable[[Any], None]) -> None:
        self._in_flight[request.serial] = (request, self._process.now + _RESEND_S, done)
        self._process.send(self._server, request)

    def _request(self, op: str, key: str = "", input: Any = None) -> Request:
        self._serial += 1
        return Request(self._serial, op, key, input)

    def _command(self, command: Command) -> Request:
        return self._request("command", input=encode_command(command))

    def _do(self, operation: Operation) -> Request:
        self._sequence += 1
        return self._command(SessionCommand(LogIndex(self._session), self._sequence, self._sequence - 1, operation))

    def _another(self) -> str:
        return self._process.rng.choice(self._settings.servers)

    # -- the lease

    def _renew(self) -> None:
        sent_at, true_at, session = self._process.now, self._process.world.now, self._lease_session
        self._renews_at = sent_at + self._settings.ttl_s / 3

        def renewed(lives: bool) -> None:
            if session != self._lease_session:
                return
            if not lives:
                self._lease = self._lease.ended()
                return
            self._lease = self._lease.renewed(sent_at, self._process.now)
            self._lives_until(true_at + self._settings.ttl_s)

        self._send_request(self._request("renew", input=session), renewed)

    def _lives_until(self, true_at: float) -> None:
        if self._settings.clocks_hold:
            self._lives_true = true_at
            for expiry in self._expiries.values():
                expiry.invoke_ns = max(expiry.invoke_ns, round(true_at * 1e9))

    @property
    def _is_safe(self) -> bool:
        return self._lease.state(self._process.now) is not LeaseState.EXPIRED

    # -- the script

    def _live(self) -> Script:
        settings, rng = self._settings, self._process.rng
        self._session = yield self._command(OpenSession(self._process.name, _LONG_S))
        failed: ClaimKind | None = None
        while self._process.world.elapsed_s < settings.ends_at_s:
            if not self._is_safe:
                self._expiries.clear()
                sent_at, true_at = self._process.now, self._process.world.now
                self._lease_session = yield self._command(OpenSession(self._process.name, settings.ttl_s))
                self._lease = Lease(settings.ttl_s, sent_at)
                self._lives_until(true_at + settings.ttl_s)
                self._renews_at = self._process.now
            failed = yield from self._use(failed or rng.choice(settings.kinds))
            yield 0.1 * rng.random()

    def _use(self, kind: ClaimKind) -> Script:
        """Wait for a turn, and use it. Return `kind` if the wait has failed."""
        rng, name = self._process.rng, f"{kind}"
        for _ in range(rng.randint(0, 2) if kind is ClaimKind.QUEUE else 0):
            item = f"{self._process.name}-{self._process.life}-{self._serial}"
            push = self._history.invoke(self._number, "push", name, item)
            self._history.ok(push, (yield self._do(PushItem(name, item.encode()))) and None)
        self._claims += 1
        me = f"{self._process.name}-{self._process.life}-{self._claims}"
        permits = rng.randint(1, SEMAPHORE_SIZE) if kind is ClaimKind.SEMAPHORE else 1
        size = SIZES.get(kind, 0)
        verb = VERBS.get(kind, ("acquire", "release"))[0]
        taken = self._history.invoke(self._number, verb, name, [me, permits] if kind not in VERBS else me)
        self._expiries[self._claims] = self._history.invoke(self._number, "expire", name, me)
        self._lives_until(self._lives_true)
        timeout_s = rng.choice(_TIMEOUTS_S)
        enter = AddClaim(kind, name, size, permits, value=me.encode(), session=self._lease_session)
        claim = yield self._do(enter), timeout_s
        if claim is _UNANSWERED:
            return (yield from self._clean_up(kind, name, me, 0))
        if isinstance(claim, Failure):
            self._history.fail(taken)
            self._lease = self._lease.ended()
            return None
        number, gives_up_at = claim.number, self._process.now + 3.0 * rng.random()
        if rng.random() < _ABSENT_SHARE:
            yield from self._disconnect(kind, name, number)
        while claim is not None and not claim.token and self._is_safe and self._process.now < gives_up_at:
            yield _POLL_S
            claim = yield self._request("claim", input=[kind, name, number]), timeout_s
            if claim is _UNANSWERED:
                return (yield from self._clean_up(kind, name, me, number))
        if claim is not None and claim.token:
            self._history.ok(taken, claim.item.value.decode() if claim.item else claim.token)
            yield from self._hold(kind, name, me, claim)
        yield from self._let_go(kind, name, me, number, taken)
        return None

    def _disconnect(self, kind: ClaimKind, name: str, number: int) -> Script:
        """Be absent for a moment. The claim may hold already, and then stays as it is."""
        self.absences += 1
        yield self._command(SetAbsentWaiters(kind, name, (number,)))
        yield 0.5 * self._process.rng.random()
        yield self._command(SetAbsentWaiters(kind, name, ()))

    def _clean_up(self, kind: ClaimKind, name: str, me: str, number: int) -> Script:
        """End a failed wait, whose request may still be in flight. Return `kind`, for the retry."""
        self.failed_waits += 1
        self._lease = self._lease.ended()
        self._expiries.clear()
        self._history.invoke(self._number, "expire", name, me)
        yield self._command(CloseSession(self._lease_session))
        if number and (yield self._request("claim", input=[kind, name, number])) is not None:
            self.leftovers.append(me)
        return kind

    def _hold(self, kind: ClaimKind, name: str, me: str, claim: Claim) -> Script:
        rng = self._process.rng
        if kind is ClaimKind.ELECTION:
            observed = self._history.invoke(self._number, "observe", name)
            self._history.ok(observed, (yield self._request("line", input=[kind, name])))
        if kind is not ClaimKind.LOCK:
            yield 0.3 * rng.random()
            return
        for _ in range(rng.randint(1, 3)):
            if not self._is_safe:
                return  # the client may still be paused right after this check
            value = int((yield self._request("get", COUNTER)) or b"0")
            yield 0.3 * rng.random()
            guards = (Guard(kind, name, claim.token),) if self._settings.guarded else ()
            write = self._history.invoke(self._number, "write", name, me)
            result = yield self._do(Txn(then=(Put(COUNTER, b"%d" % (value + 1)),), guards=guards))
            done = isinstance(result, TxnResult)
            self.counted += done
            if self._settings.guarded:
                self._history.ok(write, done)

    def _let_go(self, kind: ClaimKind, name: str, me: str, number: int, taken: Noted) -> Script:
        release = self._history.invoke(self._number, VERBS.get(kind, ("acquire", "release"))[1], name, me)
        left = yield self._do(RemoveClaim(kind, name, number))
        if taken.return_ns is None:  # it gave up waiting, and may have got it just then
            if left is None:
                return  # its outcome is unknown
            if not left.token:
                self._history.fail(taken)
                self._history.fail(release)
                return
            self._history.ok(taken, left.item.value.decode() if left.item else left.token)
        self._history.ok(release, left is not None)
        if left is not None:
            self._expiries.pop(self._claims)
