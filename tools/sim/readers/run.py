"""Plays the programs of `sim readers` side by side on one cluster.

A program reads until its ending. A successor in the same group then gets all that fdn has not acknowledged. So an event
is lost if neither has finished it, and fdn has not reported its last failure.
"""

import asyncio
import contextlib
import math
import random
import traceback
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import fdn
from fdn.settings import CallSettings
from fdn.testing import Cluster
from tools.sim.readers import forms
from tools.sim.readers.ledger import Ledger
from tools.sim.readers.parties import HUB, PATIENCE_S, Party, Tasks, Threads
from tools.sim.readers.plan import TRIES, Plan

__all__ = ("Run", "play_together")

_STREAM: Final = "stored"
_POLL_S: Final = 0.1
# After this time, a dead reader's stored events and jobs come again. A busy machine must not end a lease in real time.
_VIRTUAL_LEASE_S: Final = 3.0
_REAL_LEASE_S: Final = 8.0
_STARTING_MAX: Final = 16  # the programs that run towards their ending at once; more would only delay each other
_ALONE_S: Final = 1.5  # how long the other readers go on after one has ended
_QUIET_S: Final = 0.3  # for the last acknowledgements, and for events that should not come
_SHARED_ENDINGS: Final = ("crash", "shutdown", "reset")
_PLANNED: Final = (EOFError, SystemExit)  # the exceptions that end a reader


async def play_together(kind: str, plans: Sequence[Plan]) -> "list[Run]":
    """Play programs on one class. Those with one of the `_SHARED_ENDINGS` share their node or client."""
    is_virtual = not kind.startswith("sync.")
    parts = {"consumers": {"timeout_s": _VIRTUAL_LEASE_S if is_virtual else _REAL_LEASE_S}}
    cluster = Cluster(seed=plans[0].seed, cluster="fdn", parts=parts)
    starting = asyncio.Semaphore(len(plans) if is_virtual else _STARTING_MAX)
    if is_virtual:
        cluster.use_latencies()
    async with cluster:
        hub = await cluster.start(HUB, calls=CallSettings(timeout_s=PATIENCE_S))
        await hub.streams.create(_STREAM, ["durable.>"])
        operator = cluster.client(HUB, timeout=PATIENCE_S)
        survivor = Party(cluster, kind, "survivor")
        doomed = {it.ending: Party(cluster, kind, it.ending) for it in plans if it.ending in _SHARED_ENDINGS}
        parties = [survivor, *doomed.values()]
        for party in parties:
            await party.start()
        runs = [Run(it, hub, operator, doomed.get(it.ending, survivor), survivor) for it in plans]

        async def begin(run: Run) -> None:
            async with starting:
                await run.guarded(run.begin())

        async def end(party: Party) -> None:
            await asyncio.gather(*(begin(it) for it in runs if it.party is party))
            if party is doomed.get("crash"):
                await party.crash()
            elif party is doomed.get("reset"):
                party.reset()
            closing = asyncio.create_task(party.close()) if party is doomed.get("shutdown") else None
            await asyncio.gather(*(it.guarded(it.end(closing)) for it in runs if it.party is party))

        async def alone(run: Run) -> None:
            await asyncio.sleep(0)  # the shared endings take longer, so their programs start first
            await begin(run)
            await run.guarded(run.end(None))

        await asyncio.gather(*map(end, doomed.values()), *(alone(it) for it in runs if it.party is survivor))
        for run in runs:
            run.goes_on = False
        closing = asyncio.gather(*(it.close() for it in parties if not it.is_closing))
        await asyncio.gather(*(it.guarded(it.join(closing)) for it in runs))
    return runs


class Run:
    """One program, with its publisher and its successor. The forms call its plain methods, also from threads.

    Attributes:
        events: The program's subscription or queue.
        readers: The form of each reader.
        goes_on: Whether a reader begins another loop or read.
        ending_has_begun: Set when the work that has met the ending may go on.
    """

    def __init__(self, plan: Plan, hub: fdn.Node, operator: fdn.Client, party: Party, survivor: Party) -> None:
        self._hub = hub
        self._operator = operator
        self._survivor = survivor
        self._name = f"{plan.source}.s{plan.seed}"
        self._forms = forms.for_threads() if party.is_blocking else forms
        self._reading: list[Any] = []  # the futures of the readers; the first is the program's
        self._jobs: list[Any] = []  # the futures of all other tasks and threads
        self._subscriptions: list[Any] = []
        self._given_up: set[int] = set()
        self._is_published = False
        self._has_met_ending = False
        self.plan = plan
        self.party = party
        self.kit: Any = Threads() if party.is_blocking else Tasks()
        self.rng = random.Random(f"steps {plan.source} {plan.seed}")
        self.ledger = Ledger(plan, asyncio.get_running_loop().time)
        self.events: Any = None
        self.readers: list[Callable[..., Any]] = []
        self.goes_on = True
        self.ending_has_begun = self.kit.flag()

    # -- for the forms

    def number(self, event: Any) -> int:
        """Return the number of an event or an item."""
        if self.plan.source == "jobs":
            return int(event.value)
        return int(getattr(event, "payload", event)["number"])  # a node's handler gets only the payload

    def pause_s(self) -> float:
        """Draw the time of some work."""
        return self.rng.choice((0, 0, 0.001, 0.005, 0.03))

    def timeout_s(self) -> float:
        """Draw the timeout of a read. The short ones race with an event's arrival."""
        return self.rng.choice((0.001, 0.005, 0.03, 5.0, 5.0))

    def is_poison(self, number: int) -> bool:
        """Return whether the event's work always fails."""
        return math.isinf(self.plan.misses[number])

    def must_miss(self, number: int) -> bool:
        """Return whether this delivery must end without the event's work."""
        return self.ledger.misses[number] < self.plan.misses[number]

    def skips(self, *events: Any) -> bool:
        """Return whether the loop breaks at this event or batch, without its work."""
        numbers = [self.number(it) for it in events]
        if self.rng.random() < 0.5:
            return False
        if self.plan.ending == "leave" and self.takes_ending():
            self.goes_on = False
        elif not any(self.must_miss(it) and not self.is_poison(it) for it in numbers):
            return False
        self.ledger.miss("reader", numbers, "break")
        return True

    def takes_ending(self) -> bool:
        """Return whether the calling reader meets the ending. A group without a member would miss later events."""
        is_due = self._is_published and self.ledger.deliveries > self.plan.ends_after and self.plan.ending != "finish"
        if self._has_met_ending or not is_due:
            return False
        self._has_met_ending = True
        self.ledger.note(f"a reader meets the ending {self.plan.ending}")
        return True

    def start_reader(self, function: Callable[..., Any], *args: Any) -> None:
        """Start a reader in a task or on a thread."""
        self._reading.append(self._watched(self.kit.start(function, *args)))

    def start_job(self, function: Callable[..., Any], *args: Any) -> Any:
        """Start a task or a job of the pool, and return its future."""
        self._jobs.append(future := self._watched(self.kit.submit(function, *args)))
        return future

    # -- the three phases

    async def guarded(self, phase: Awaitable[None]) -> None:
        """Run a phase, and record its exception or its hang as a fault."""
        try:
            async with asyncio.timeout(10 * PATIENCE_S):
                await phase
        except Exception as error:
            self._record(error)

    async def begin(self) -> None:
        """Start the program, publish its events, and wait until its ending is due."""
        plan = self.plan
        options = plan.handler or {}
        # A stream orders each key over all readers. A queue group only delivers in order.
        is_serial = "ordered_by" in options or options.get("concurrency") == 1
        self.ledger.is_ordered = plan.source == "durable" or is_serial
        self.events = await self._open(self.party, "reader", plan.handler)
        for number in range(plan.backlog):
            await self._publish(number)
        self._is_published = plan.backlog == len(plan.keys)
        if plan.readers:
            names = self.rng.choices([name for name, it in forms.FORMS.items() if self._fits(it)], k=plan.readers)
            self.readers = [getattr(self._forms, it) for it in names]
            self.ledger.is_ordered |= plan.source == "events" and plan.readers == 1 and forms.FORMS[names[0]].is_serial
            self._reading.insert(0, self._watched(self.kit.start(self._forms.program, self, self.events)))
        for number in range(plan.backlog, len(plan.keys)):
            await asyncio.sleep(self.pause_s())
            await self._publish(number)
        self._is_published = True
        if plan.has_rival:
            await self._start_successor()
        if not await self._settles(lambda: self._has_met_ending):
            self.ledger.note("the readers get no further event")

    async def end(self, closing: "asyncio.Future[Any] | None") -> None:
        """End the program, let the successor finish the rest, and judge. `closing` is the shutdown of its party."""
        plan = self.plan
        is_stuck = not self._has_met_ending and not await self._is_settled()
        self.ledger.note(f"the ending {plan.ending} begins")
        if plan.ending == "finish":
            await asyncio.sleep(_QUIET_S)
        elif plan.ending == "reset":
            self.ending_has_begun.set()
            is_stuck |= not await self._settles(lambda: False)
        elif plan.ending == "cancel" and not self.party.is_blocking:
            for task in self._reading:
                task.cancel()
        elif plan.ending in ("raise", "leave", "cancel"):
            await self._until(self._reading[0].done, _ALONE_S)
        self.goes_on = False
        self.ending_has_begun.set()
        if closing is not None:
            await asyncio.shield(closing)
        elif plan.source != "jobs" and not self.party.is_dead:
            if plan.ending == "drain":
                await self.party.do(self.events.drain)
                await asyncio.sleep(self.pause_s())
            await self.party.do(self.events.close)
            await self._wait_for_threads("the subscription's close")
        if not plan.has_rival:
            await self._start_successor()
        await self._settles(lambda: False)
        self.ledger.judge(await self._reported() if self.ledger.unfinished() else ())
        if is_stuck and not self.ledger.faults:
            self.ledger.fault("hang", "the readers got no further event, although the successor did")
        if plan.ending == "finish" and "handler_timeout" not in (plan.handler or {}):
            await asyncio.sleep(_QUIET_S)
            # In real time, the close may overtake the last acknowledgements.
            if len(self.ledger.repeated) > (len(plan.keys) - 1 if self.party.is_blocking else 0):
                self.ledger.fault("repeated", f"the successor got the handled events {sorted(self.ledger.repeated)}")
        if plan.source != "jobs":
            await self._survivor.do(self._subscriptions[-1].close)

    async def join(self, closing: "asyncio.Future[Any]") -> None:
        """Wait until the closes of all parties have ended the program and the successor."""
        await asyncio.shield(closing)
        if not self.party.is_dead:
            await self._wait_for_threads("the close of the node or client")
        self.kit.close()

    # -- internals

    def _fits(self, form: forms.Form) -> bool:
        is_for_class = not (form.needs_tasks and self.party.is_blocking)
        return is_for_class and self.plan.source in form.sources and hasattr(self.events, form.needs)

    async def _open(self, party: Party, actor: str, options: dict[str, Any] | None) -> Any:
        """Return the queue, or a new member of the group. With `options`, the member has a handler."""
        if self.plan.source == "jobs":
            lease_s = _REAL_LEASE_S if party.is_blocking else _VIRTUAL_LEASE_S
            ttl = lease_s if (actor, self.plan.ending) == ("reader", "crash") else 4 * PATIENCE_S
            return party.api.queue(self._name, ttl=ttl, tries=TRIES)
        group = self._name.replace(".", "-")
        settings: dict[str, Any] = {"queue": group, "timeout": PATIENCE_S}
        if self.plan.source == "durable":
            settings = {"durable": group, "backoff": 0.01}
            if "ordered_by" in (self.plan.handler or {}):
                settings["ordered_by"] = "customer"
        handler = None if options is None else self._forms.handler(self, actor, "handler_timeout" in options)
        subscription = await party.do(party.api.subscribe, self._name, handler, **settings | (options or {}))
        self._subscriptions.append(subscription)
        return subscription

    async def _publish(self, number: int) -> None:
        key = self.plan.keys[number]
        if self.plan.source == "jobs":
            await self._hub.queue(self._name).put(str(number), timeout=PATIENCE_S)
        else:
            payload = {"number": number, "customer": key}
            count = await self._hub.publish(self._name, payload, key=key, delivery="at_least_once", confirm=True)
            if self.plan.source == "events" and not count:
                self.ledger.fault("error", f"event {number} has found no member; unaware: {self.events.unaware}")

    async def _start_successor(self) -> None:
        self.ledger.note("the successor starts")
        source = await self._open(self._survivor, "successor", {})
        if self.plan.source == "jobs":
            self._jobs.append(self._watched(self.kit.start(self._forms.successor_of_jobs, self, source)))

    async def _reported(self) -> set[int]:
        """Return the events that fdn has reported as failed for good."""
        if self.plan.source == "events":  # which have only a count
            failed = sum(getattr(it, "failed", 0) for it in self._subscriptions)
            return {*sorted(self.ledger.unfinished(), key=self.ledger.misses.__getitem__, reverse=True)[:failed]}
        if self.plan.source == "jobs":
            while (item := await self._hub.queue(self._name).failed().try_acquire()) is not None:
                self._given_up.add(self.number(item))
                await item.release()
        else:
            request = {"stream": _STREAM, "group": self._name.replace(".", "-")}
            dead = await self._operator.call("fdn.stream.dead.ls", request, channel="coordination")
            if sequences := [it["sequence"] for it in dead["letters"]]:
                stored = self._hub.replay(self._name)
                self._given_up = {self.number(it) async for it in stored if it.sequence in sequences}
        return self._given_up

    async def _is_settled(self) -> bool:
        unfinished = self.ledger.unfinished()
        if not all(map(self.ledger.may_give_up, unfinished)):
            return False
        return not unfinished or (await self._reported()).issuperset(unfinished)

    async def _settles(self, is_enough: Callable[[], bool]) -> bool:
        """Wait until each event is finished or given up, or until `is_enough`. Return False if patience ends first."""
        self.ledger.note("the wait for the events begins")
        while not is_enough() and not await self._is_settled():
            if self.ledger.idle_s() > PATIENCE_S or self.ledger.endless():
                return False
            await asyncio.sleep(_POLL_S)
        return True

    async def _until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():  # noqa: ASYNC110  # threads make it true
                    await asyncio.sleep(_POLL_S)
        return condition()

    async def _wait_for_threads(self, cause: str) -> None:
        if not await self._until(lambda: all(it.done() for it in self._reading + self._jobs), PATIENCE_S):
            self.ledger.fault("hang", f"a task or thread has outlasted {cause}")

    def _watched(self, future: Any) -> Any:
        def on_done(future: Any) -> None:
            error = None if future.cancelled() else future.exception()
            is_refusal = isinstance(error, fdn.Error) and (self.party.is_closing or self._survivor.is_closing)
            if error is not None and not (isinstance(error, _PLANNED) or is_refusal or self.party.is_dead):
                self._record(error)

        future.add_done_callback(on_done)
        return future

    def _record(self, error: BaseException) -> None:
        self.ledger.note("".join(traceback.format_exception(error)))
        self.ledger.fault("hang" if type(error) is TimeoutError else "error", repr(error))
