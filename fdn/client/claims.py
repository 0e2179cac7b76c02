"""A client's claims on locks and other primitives. Each has its own session, which the client renews through any node.

Two verbs run at a time: one that takes and gives back, and `keep`, which renews, and ends when it is lost.
"""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any, Final

from fdn.client.signals import Signal
from fdn.client.verbs import FOREVER, Steps, Verbs, node_timeout_s
from fdn.coordination.job_queue.failed_items import CONFIRMS_ITEMS, TRIES, describe_set_aside, failed_queue, valid_tries
from fdn.coordination.locks.lease import Lease, LeaseState
from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Denied, Error, NotFound, Unreachable
from fdn.values.durations import TTL_S_MAX, to_seconds

__all__ = ("ClaimSteps",)

_RENEWALS: Final = 3  # within a session's time
_FRESH_SHARE: Final = 0.1  # of the pause between renewals, in which a lease needs none
_LOOK_S: Final = 5.0  # of one question that waits; then it is asked again
_PAUSE_S: Final = 0.1  # after an error that may pass


class ClaimSteps:
    """The steps that acquire, renew and release one claim.

    Args:
        verbs: The client's.
        clock: Seconds; it goes on while the machine sleeps.
        owner: The name shown as the claim's owner.
        kind: `lock`, `election`, `semaphore`, `barrier` or `queue`.
        name: Its name.
        ttl_s: How long this client may be silent before it loses what it holds.
        fields: What else `fdn.line.enter` takes. A queue also takes `tries`, and `objection`: a function that
            returns why an item must be set aside at once, or an empty string.

    Attributes:
        token: Larger than that of every earlier holder whom this one excludes; 0 before it is held.
        value: Of a queue, the item.
        attempt: Of a queue, how often the item was handed out, this time included.
    """

    def __init__(
        self,
        verbs: Verbs,
        clock: Callable[[], float],
        owner: str,
        kind: str,
        name: str,
        ttl_s: float,
        fields: Mapping[str, Any],
    ) -> None:
        self._verbs = verbs
        self._clock = clock
        self._owner = owner
        self._line = {"kind": kind, "name": name}
        self._ttl_s = ttl_s
        self.kind, self.name = kind, name
        self.in_use = False  # from `open` to `leave`
        self.ends_with_client = False  # else a renewal reopens a closed client
        self._given = fields
        self._fields = dict(fields)
        self._delay_s = to_seconds("delay", self._fields.pop("delay", 0.0), longest=TTL_S_MAX, required=True)
        self._tries = valid_tries(self._fields.pop("tries", TRIES)) if kind == "queue" else 0
        self._objection: Callable[[bytes], str] = self._fields.pop("objection", lambda value: "")
        self._session = 0
        self._claim = 0
        self._lease = Lease(ttl_s, clock()).ended()
        self._got = Signal()
        self._over = Signal()
        self._is_over = self._is_held = self._is_given_up = False
        self.token = self.attempt = 0
        self.value: Any = None

    @property
    def state(self) -> LeaseState:
        """Return the state of the claim's lease."""
        return self._lease.state(self._clock())

    @property
    def heard_at(self) -> float:
        """When the last sign of life that was confirmed had been sent, by the clock."""
        return self._lease.sent_at

    @property
    def left_s(self) -> float:
        """Seconds until the lease expires without a renewal."""
        return self._lease.left_s(self._clock())

    def unused(self) -> "ClaimSteps":
        """Return these steps if they were never used, else new steps for the same claim."""
        if not self._session and not self.in_use and self._fields.get("waits", True):
            return self
        return ClaimSteps(self._verbs, self._clock, self._owner, self.kind, self.name, self._ttl_s, self._given)

    def never_wait(self) -> None:
        """Make `enter` return False instead of waiting."""
        self._fields["waits"] = False

    def tell(self, value: bytes | str) -> Steps[bool]:
        """Change the holder's published value. Return False if the claim is lost."""
        return bool((yield from self._ask("fdn.line.tell", None, **self._line, claim=self._claim, value=value)))

    def open(self, timeout: float | None) -> Steps[None]:
        """Open the session: from here on `keep` must run."""
        sent_at = self._clock()
        self._session = yield from self._ask(
            "fdn.session.open", timeout, owner=self._owner, ttl_s=self._ttl_s, delay_s=self._delay_s
        )
        self._lease = Lease(self._ttl_s, sent_at)
        self._is_over = False

    def enter(self, timeout: float | None) -> Steps[bool]:
        """Wait until the claim is admitted. Return False if it must not wait and cannot hold at once.

        Raises:
            DeadlineExceeded: It did not come in time.
            Conflict: The session has ended meanwhile, or others use it in another way.
        """
        if self.kind == "queue":
            self._verbs.farewells[self] = self._give_up
        try:
            is_held = yield from self._enter(timeout)
        except Error:
            if not self._is_given_up and not (self.kind == "queue" and self._verbs.closed):
                raise
            self._is_given_up = True
        finally:
            self._verbs.farewells.pop(self, None)
        if self._is_given_up:
            raise Unreachable(f"this client was closed while it waited for queue {self.name!r}", closed=True)
        return is_held

    def _give_up(self) -> Steps[None]:
        """Leave the line before the client closes, so that no item goes to a claim without a worker."""
        self._is_given_up = True
        yield from self._leave(False, None)

    def _enter(self, timeout: float | None) -> Steps[bool]:
        gives_up_at = self._clock() + (self._verbs.timeout_s if timeout is None else timeout)
        unmoved = None  # an item that has no other way back to a worker
        while True:
            found = yield from self._wait_turn(timeout, gives_up_at, waits=unmoved is None)
            if found is None:
                if (found := unmoved) is None:
                    return False
                self._claim = found["claim"]
                break
            spent = self._tries and found["attempt"] > self._tries
            reason = f"was not finished in {found['attempt'] - 1} tries" if spent else self._objection(found["value"])
            if not reason:
                break
            is_retried = bool(spent) and self._tries is TRIES
            if (yield from self._set_aside(found["value"], reason, is_retried)):
                yield from self._ask("fdn.line.leave", None, **self._line, claim=self._claim, done=True)
            elif is_retried and not self._objection(found["value"]):  # other items stay held until the session ends
                unmoved = found
        self.attempt, self._is_held = found.get("attempt", 0), True
        self.token, self.value = found["token"], found["value"]
        self._got.fire()
        return True

    def keep(self) -> Steps[None]:
        """Renew the session, and return when it is lost, was taken away, or was closed."""
        pause_s = self._ttl_s / _RENEWALS
        while self._is_kept():
            sent_at = self._clock()
            try:
                if sent_at - self._lease.sent_at >= _FRESH_SHARE * pause_s:
                    if not (yield from self._ask("fdn.session.renew", pause_s, session=self._session)):
                        break
                    self._lease = self._lease.renewed(sent_at, self._clock())
                if not self.token:
                    yield from self._verbs.sleep(pause_s, self._got)
                elif not self._is_kept() or (yield from self._wait("gone", pause_s)) is None:
                    break
            except Error:
                yield from self._verbs.sleep(_PAUSE_S)
        self._lease = self._lease.ended()
        self._is_over = True
        self._over.fire()

    def wait_lost(self, timeout: float | None) -> Steps[bool]:
        """Wait for the end of `keep`; False if it did not come in time."""
        if not self._is_over:
            yield from self._verbs.sleep(FOREVER if timeout is None else timeout, self._over)
        return self._is_over

    def leave(self, done: bool, timeout: float | None) -> Steps[bool]:
        """Give it back, and end the session; whether it was held up to now."""
        if self._is_given_up:  # a request would open the closed client again
            self._lease = self._lease.ended()
            return False
        return (yield from self._leave(done, timeout))

    def _leave(self, done: bool, timeout: float | None) -> Steps[bool]:
        was_last_try = 0 < self._tries <= self.attempt and self._is_held and self.state is LeaseState.SAFE
        is_unseen = self.kind == "queue" and not self.token
        self._lease, self._is_held, self.in_use = self._lease.ended(), False, False
        self._got.fire()
        if was_last_try and not done:
            done = yield from self._set_aside(self.value, f"failed in try {self.attempt}", self._tries is TRIES)
        left = False
        if is_unseen:
            with contextlib.suppress(NotFound, Denied):  # an older node counts the delivery as a try
                yield from self._ask(
                    "fdn.line.withdraw", timeout, **self._line, claim=self._claim, session=self._session
                )
        elif self._claim:
            left = yield from self._ask("fdn.line.leave", timeout, **self._line, claim=self._claim, done=done)
        yield from self._ask("fdn.session.close", timeout, session=self._session)
        return bool(left)

    def end(self, error: BaseException | None, timeout: float | None) -> Steps[None]:
        """What the end of a `with` block does: give it back, and say so if that fails, or if it was lost meanwhile.

        Args:
            error: What the work under it has raised. It is not hidden by ours, which becomes a note of it.
        """
        problem: Error
        try:
            if (yield from self.leave(error is None, timeout)):
                return
            problem = Conflict("the lock was lost meanwhile", hint="another holder may have acquired it", reason="lost")
        except Error as late:
            problem = late
        if error is None:
            raise problem
        error.add_note(str(problem))

    def _is_kept(self) -> bool:
        return self.state is not LeaseState.EXPIRED and not (self.ends_with_client and self._verbs.closed)

    def _wait_turn(self, timeout: float | None, gives_up_at: float, waits: bool) -> Steps[Any]:
        fields, self._claim = self._fields if waits else self._fields | {"waits": False}, 0
        if confirms := self.kind == "queue" and not fields.get("party") and not fields.get("value"):
            fields = fields | {"party": CONFIRMS_ITEMS}
        found = yield from self._ask("fdn.line.enter", timeout, **self._line, **fields, session=self._session)
        if found is None:
            return None
        self._claim = found["claim"]
        while not found["token"]:
            left = gives_up_at - self._clock()
            if left <= 0:
                raise DeadlineExceeded(
                    f"{self._line['kind']} {self._line['name']!r} was not acquired in time",
                    hint=f"wait longer, or list the holders with `fdn {self._line['kind']} ls`",
                )
            try:
                found = yield from self._wait("held", min(left, _LOOK_S))
            except (Unreachable, DeadlineExceeded) as error:  # the claim keeps its place as long as its lease
                if not self._verbs.outlasts(error) or self.state is LeaseState.EXPIRED:
                    raise
                yield from self._verbs.pause_watch(_PAUSE_S)
            if found is None or (found["token"] and confirms and not (yield from self.tell(b""))):
                raise Conflict(f"{self._line['kind']} {self._line['name']!r}: the session ended during the wait")
        return found

    def _set_aside(self, value: bytes, reason: str, is_retried: bool) -> Steps[bool]:
        """Copy an item to the dead-letter queue. Returns False if that queue refuses it."""
        name, refusal = self._line["name"], None
        try:
            verb, target = ("postpone", name) if is_retried else ("push", failed_queue(name))
            yield from self._ask(f"fdn.line.{verb}", None, kind="queue", name=target, value=value)
        except (BadRequest, Denied, NotFound) as error:
            refusal = error
        self._verbs.core.warn(describe_set_aside(name, value, reason, refusal, is_retried))
        return refusal is None

    def _wait(self, until: str, wait_s: float) -> Steps[Any]:
        question = {**self._line, "claim": self._claim, "until": until, "wait_s": wait_s}
        return (yield from self._ask("fdn.line.wait", wait_s + self._verbs.timeout_s, **question))

    def _ask(self, request: str, timeout: float | None, **payload: Any) -> Steps[Any]:
        limit = self._verbs.timeout_s if timeout is None else max(timeout, _PAUSE_S)
        return (
            yield from self._verbs.call(
                request,
                {**payload, "timeout_s": node_timeout_s(limit)},
                timeout=limit,
                headers=None,
                retry=None,
                channel="coordination",
            )
        )
