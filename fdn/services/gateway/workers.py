"""HTTP workers, which fetch their runs by long polling, and keep each run by renewing its lease.

A *run* is one attempt at a task, or one delivery of a durable event. All polls with the same token, name and options
form one worker of the part `client_workers`. That part applies the limits, retries and cancellation, as it does for a
connected client. `on_change` notifies it that `capacity` or `is_blocked` may have changed.

A run passes through these states:

- *Offered*: it waits in `_offered` for a poll. After `_OFFER_TIMEOUT_S` it ends as never begun.
- *Leased*: a poll has taken it. It ends with the worker's report, or as a crash when its lease expires.
- *Abandoned*: it was cancelled while leased. It keeps its slot until the report or the end of the lease.

In every state the run counts in `running`, and is listed in `PollingWorkers.leased`. `_finish` undoes both, exactly
once: `_hold_slot` calls it for an abandoned run, and `run` for any other. An outcome `WorkerGone` means that the run
has no result.
"""

import asyncio
import dataclasses
import secrets
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Final

import msgspec

from fdn.errors import BadRequest, Error, NotFound, Overloaded
from fdn.forwarding.client_workers import RemoteWorker, WorkerGone, WorkerRun
from fdn.messages.encoding import encode_inline
from fdn.messages.payloads import PLAIN
from fdn.parts import TASK_PREFIX
from fdn.scopes.background import TaskSet, cancel, cancel_all
from fdn.scopes.context import current_scope
from fdn.scopes.tracing import traceparent_of
from fdn.services.gateway.bodies import write_json
from fdn.values.type_notes import without_notes

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("LeasedRun", "PollingWorker", "PollingWorkers", "node_of_run", "unknown_run")

_OFFER_TIMEOUT_S: Final = 1.0  # how long a run waits for a poll before it is given back
_IDLE_S: Final = 30.0  # a worker leaves after this long without a poll or a run
_SECRET_DIGITS: Final = 32  # the random part of a run's id


def node_of_run(run_id: str) -> str:
    """Return the id of the node whose gateway gave a run, or "" if the run's id names none."""
    try:
        return bytes.fromhex(run_id[_SECRET_DIGITS:]).decode()
    except ValueError:
        return ""


def unknown_run(run_id: str) -> NotFound:
    """Return the error for a report on a run that has ended, or that another token has fetched."""
    hint = "stop its work; report with the token of the poll, and renew the lease in time"
    return NotFound(f"this token has no run {run_id!r:.100}", hint=hint)


@dataclasses.dataclass(eq=False)
class LeasedRun:
    """One run of a polling worker.

    Attributes:
        body: The response body for the poll that takes the run.
        outcome: The result as MessagePack, or the error to raise.
        lease_s: The time within which the worker must renew the lease.
        is_cancelled: Whether the run was cancelled, so that its outcome is ignored.
    """

    id: str
    worker: "PollingWorker"
    run: WorkerRun
    body: dict[str, Any]
    outcome: "asyncio.Future[bytes | Exception]" = dataclasses.field(default_factory=asyncio.Future)
    lease_s: float = 0.0
    is_cancelled: bool = False
    _timer: asyncio.TimerHandle | None = None

    def renew(self) -> None:
        expired = WorkerGone(f"{self.worker.title} has not renewed its lease", is_crash=True)
        self.end_in(self.lease_s, expired)

    def end_in(self, seconds: float, outcome: Exception) -> None:
        """End the run with `outcome` after `seconds`, unless it is ended or renewed before."""
        cancel(self._timer)
        self._timer = asyncio.get_running_loop().call_later(seconds, self.end, outcome)

    def end(self, outcome: bytes | Exception) -> None:
        """Set the run's outcome, unless it already has one."""
        cancel(self._timer)
        if not self.outcome.done():
            self.outcome.set_result(outcome)


class PollingWorker(RemoteWorker):
    """A remote worker that has capacity for one new run per waiting poll.

    If no poll takes a run in time, the run is given back, and the worker is blocked until its next poll.
    """

    def __init__(self, workers: "PollingWorkers", name: str, peer: str, options: dict[str, Any]) -> None:
        super().__init__(name, peer, workers.start)
        # `peer` is the requester's name in the access rules: its key, which is empty without tokens, and `-http`.
        key = peer.removesuffix("-http")
        self.title = f"the HTTP worker of {name}" + (f" with the key {key}" if key else "")
        self.refusal: BaseException | None = None
        self._workers = workers
        self._options = options
        # the number of polls that are waiting
        self._polls = 0
        # runs that no poll has taken yet
        self._offered: list[LeasedRun] = []
        self._changed = asyncio.Event()
        # the idle timer
        self._leaving: asyncio.TimerHandle | None = None

    @property
    def is_idle(self) -> bool:
        """Whether the worker has neither a waiting poll nor a run."""
        return not self._polls and not self.running

    def capacity(self, slots: int) -> int:
        # `running` counts the runs without an outcome. Each waiting poll without an offered run adds one.
        return min(slots, self.running + max(0, self._polls - len(self._offered)))

    async def poll(self, wait_s: float, lease_s: float) -> LeasedRun | None:
        """Return the next run, or None after `wait_s`.

        Raises:
            Error: The worker is refused.
        """
        self._polls += 1
        self.is_blocked = False
        self.on_change()
        try:
            async with asyncio.timeout(wait_s):
                while not (waiting := [it for it in self._offered if not it.outcome.done()]):
                    if self.refusal is not None:
                        raise self.refusal
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            return None
        else:
            self._offered.remove(leased := waiting[0])
            leased.lease_s = lease_s
            leased.renew()
            # `settle` resolves the future `run.begun`, and only its first call counts. A run has begun once a poll has
            # it.
            leased.run.settle(is_begun=True)
            return leased
        finally:
            self._polls -= 1
            self.on_change()
            self._leave_when_idle()

    async def run(self, run: WorkerRun) -> bytes:
        """Offer a run to the polls, and wait for the outcome that the HTTP worker reports."""
        try:
            leased = LeasedRun(id=self._workers.new_run_id(), worker=self, run=run, body=self._response_body(run))
        except Error as error:
            run.settle(is_begun=True)
            raise BadRequest(f"an HTTP worker cannot get this run: {error.message}", no_retry=True) from None
        self.running += 1
        self._workers.leased[leased.id] = leased
        self._offered.append(leased)
        self._changed.set()
        leased.end_in(_OFFER_TIMEOUT_S, WorkerGone(f"{self.title} does not poll", is_crash=False, is_begun=False))
        try:
            outcome = await asyncio.shield(leased.outcome)
        except asyncio.CancelledError:
            if run.begun.done() and not leased.outcome.done():
                leased.is_cancelled = True
                # An abandoned run is cancelled, but the worker may still be running it, so it keeps its slot.
                self.abandoned[leased] = asyncio.get_running_loop().time()
                ended = self.start(self._hold_slot(leased))
                if run.holding is not None:
                    # `holding` is the run's slots at its caller. They stay taken until the task `ended` is done.
                    run.holding.blocked = ended
            raise
        finally:
            # `_hold_slot` finishes an abandoned run.
            if leased not in self.abandoned:
                self._finish(leased)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def refuse(self, error: BaseException) -> None:
        self.refusal = error
        self._changed.set()
        self.leave()
        for leased in [it for it in self._workers.leased.values() if it.worker is self]:
            leased.end(WorkerGone(f"{self.title} is refused", is_crash=False))

    def leave(self) -> None:
        """Take no further run."""
        cancel(self._leaving)
        self.is_leaving = True
        self._workers.forget(self)
        self.on_change()

    def _response_body(self, run: WorkerRun) -> dict[str, Any]:
        """Return the response body that describes a run to the HTTP worker."""
        # Encoding and decoding again yields a copy that consists of plain values.
        body: dict[str, Any] = PLAIN.decode(without_notes(encode_inline(run.body)))
        names, args = self._options.get("parameters", ()), body.get("args", ())
        # Pass positional arguments by name if the worker has listed its parameter names, and none collides.
        if 0 < len(args) <= len(names) and not body["kwargs"].keys() & names[: len(args)]:
            body |= {"args": [], "kwargs": dict(zip(names, args, strict=False)) | body["kwargs"]}
        if (scope := current_scope()) is not None and scope.trace_id:
            body["traceparent"] = traceparent_of(scope.trace_id.hex(), scope.span_id.hex(), scope.flags)
        body["headers"] = dict(scope.headers or {}) if scope is not None else {}
        return {key: msgspec.Raw(write_json(it)) for key, it in body.items()}

    async def _hold_slot(self, leased: LeasedRun) -> None:
        """Keep a cancelled run's slot until the worker reports, or its lease ends."""
        try:
            await asyncio.shield(leased.outcome)
        finally:
            del self.abandoned[leased]
            self._finish(leased)

    def _finish(self, leased: LeasedRun) -> None:
        """Remove an ended run, and free its slot."""
        # This stops the timer. An outcome that is already set stays.
        leased.end(b"")
        # This has an effect only if no poll has taken the run.
        leased.run.settle(is_begun=False)
        del self._workers.leased[leased.id]
        self.running -= 1
        if leased in self._offered:
            self._offered.remove(leased)
            self.is_blocked = not self._polls
        # After a normal result the worker's demand is not withdrawn, so the next run is ready for the next poll.
        if self.is_blocked or self.is_leaving or isinstance(leased.outcome.result(), WorkerGone):
            self.on_change()
        self._leave_when_idle()

    def _leave_when_idle(self) -> None:
        def leave() -> None:
            if self.is_idle:
                self.leave()

        cancel(self._leaving)
        if not self.is_leaving:
            self._leaving = asyncio.get_running_loop().call_later(_IDLE_S, leave)


class PollingWorkers:
    """The polling workers of one gateway.

    Attributes:
        leased: The runs in progress, by their ids.
    """

    def __init__(self, kernel: "Kernel") -> None:
        self.leased: dict[str, LeasedRun] = {}
        self._kernel = kernel
        # by name, peer, and the options as sorted JSON
        self._workers: dict[tuple[str, str, bytes], PollingWorker] = {}
        self._tasks = TaskSet("fdn-gateway-workers")

    def worker(self, name: str, peer: str, options: dict[str, Any]) -> PollingWorker:
        """Return the worker that a poll belongs to, and create it if it is new.

        A new worker is admitted in the background. If it is refused, its polls raise the error.

        Raises:
            Overloaded: The gateway has too many workers.
        """
        key = name, peer, msgspec.json.encode(options, order="sorted")
        # The newest worker sets a task's options. After a rollback, the earlier options must be the newest again.
        siblings = [it for it in self._workers.values() if (it.name, it.peer) == (name, peer)]
        is_superseded = key in self._workers and self._workers[key] is not siblings[-1]
        if is_superseded and name.startswith(TASK_PREFIX) and self._workers[key].is_idle and siblings[-1].is_idle:
            self._workers[key].leave()
        if key not in self._workers:
            limit = self._kernel.settings.calls.client_services_max
            own = sum(it.peer == peer for it in self._workers.values())
            # One token may use at most half of the limit.
            if len(self._workers) >= limit or own >= max(1, limit // 2):
                message = f"this gateway has {len(self._workers)} workers, {own} of this token"
                raise Overloaded(f"{message} (calls.client_services_max)", hint="poll with the same options each time")
            self._workers[key] = PollingWorker(self, name, peer, options)
            self.start(self._admit(self._workers[key], options))
        return self._workers[key]

    def find(self, run_id: str, peer: str) -> LeasedRun:
        """Return a run that this token has fetched.

        Raises:
            NotFound: The run has ended, or belongs to another token.
        """
        leased = self.leased.get(run_id)
        if leased is None or leased.worker.peer != peer or leased.outcome.done():
            raise unknown_run(run_id)
        return leased

    def new_run_id(self) -> str:
        """Return an id that cannot be guessed, and from which `node_of_run` reads this node."""
        return secrets.token_hex(_SECRET_DIGITS // 2) + self._kernel.identity.node.encode().hex()

    def forget(self, worker: PollingWorker) -> None:
        self._workers = {key: it for key, it in self._workers.items() if it is not worker}

    def start(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Run `work` until the gateway closes."""
        return self._tasks.spawn(work)

    async def close(self) -> None:
        """Take all runs back."""
        for worker in list(self._workers.values()):
            worker.refuse(Error("the gateway closes"))
        await cancel_all(*self._tasks)

    async def _admit(self, worker: PollingWorker, options: dict[str, Any]) -> None:
        try:
            part: Any = await self._kernel.load("client_workers")
            await part.admit(worker, options)
        except Exception as error:
            worker.refuse(error)
