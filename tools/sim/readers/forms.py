"""The ways to write a reader. No form acknowledges unfinished work by the rules of the manual.

Each form is written for asyncio. `for_threads` derives the blocking forms from this file's text.
"""

import asyncio
import contextlib
import functools
import re
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import fdn

__all__ = ("FORMS", "Form", "for_threads")

_EVENTS: Final = ("events", "durable")
_JOBS: Final = ("jobs",)
_HELD_MAX: Final = 3  # the size of a batch, and of a pool
_STALL_S: Final = 0.5  # longer than a handler's timeout, and than `_LIMIT_S`
_LIMIT_S: Final = 0.2


class Form(NamedTuple):
    """Where a form runs.

    Attributes:
        needs: An attribute of the subscription or queue. An older release that lacks it does not get the form.
        is_serial: Whether the form finishes events in the order of their delivery.
        needs_tasks: Whether only asyncio has the form.
    """

    sources: tuple[str, ...]
    needs: str = "__class__"
    is_serial: bool = True
    needs_tasks: bool = False


FORMS: Final = {
    "plain_loop": Form(_EVENTS),
    "loop_on_helper": Form(_EVENTS),
    "loop_with_limit": Form(_EVENTS, needs_tasks=True),
    "mark_and_break": Form(_EVENTS, "mark_handled"),
    "loop_that_marks": Form(_EVENTS, "mark_failed"),
    "next_and_mark": Form(_EVENTS, "mark_failed"),
    "next_and_settle": Form(_EVENTS, "acquire"),
    "read_ahead": Form(_EVENTS, "acquire", is_serial=False),
    "loop_with_blocks": Form(_EVENTS + _JOBS, "acquire"),
    "blocks_with_limit": Form(_EVENTS + _JOBS, "acquire", needs_tasks=True),
    "loop_hands_over": Form(_EVENTS + _JOBS, "acquire", is_serial=False),
    "acquire_for_pool": Form(_EVENTS + _JOBS, "acquire", is_serial=False),
    "pool_takes_turns": Form(_EVENTS + _JOBS, "acquire"),
    "batches": Form(_EVENTS + _JOBS, "batches"),
    "batches_with_limit": Form(_EVENTS + _JOBS, "batches", needs_tasks=True),
    "loop_feeds_pool": Form(_JOBS, is_serial=False),
}


@functools.cache
def for_threads() -> Any:
    """Return this module without `async` and `await`."""
    text = re.sub(
        r"\b(async|await) |\ba(?=(next|iter)\()|(?<=Stop)Async", "", Path(__file__).read_text(encoding="utf-8")
    )
    module = types.ModuleType(__name__)
    exec(compile(text, __file__, "exec", dont_inherit=True), vars(module))  # noqa: S102
    return module


# -- the program and its work; `run` is a `Run`


async def program(run: Any, events: Any) -> None:
    """Run the readers. The first one runs in the subscription's block, and its end closes the subscription."""
    first, *others = run.readers
    async with contextlib.nullcontext() if run.plan.source == "jobs" else events:
        for reader in others:
            run.start_reader(reader, run, events)
        try:
            await first(run, events)
        except EOFError:
            if run.plan.ending != "leave":
                raise
        finally:
            run.goes_on = False


async def work(run: Any, *events: Any, actor: str = "reader", stalls: bool = False) -> None:
    """Do the work of some events as one. A planned failure is a `ConnectionError`."""
    numbers = [run.number(it) for it in events]
    if actor == "reader":
        await _halt_if_dead(run)
    with run.ledger.working(actor, numbers):
        await run.kit.sleep(run.pause_s())
        if actor == "reader":
            if run.takes_ending():
                await _meet_ending(run)
            await _halt_if_dead(run)
        if any(map(run.must_miss, numbers)):
            if stalls and not any(map(run.is_poison, numbers)):
                await run.kit.sleep(_STALL_S)
            raise ConnectionError


async def _meet_ending(run: Any) -> None:
    if run.plan.ending in ("raise", "leave"):
        raise EOFError
    if run.plan.ending == "cancel" and run.party.is_blocking:
        raise SystemExit
    if run.plan.ending == "own_close":
        run.goes_on = False
        await run.events.close()
    else:
        await run.ending_has_begun.wait()
        await run.kit.sleep(run.pause_s())


async def _halt_if_dead(run: Any) -> None:
    if run.party.is_dead:
        await run.ending_has_begun.wait()
        raise EOFError


def handler(run: Any, actor: str, stalls: bool) -> Callable[..., Any]:
    """Return a subscription's handler."""

    async def handle(event: Any) -> None:
        await work(run, event, actor=actor, stalls=stalls)

    return handle


async def successor_of_jobs(run: Any, queue: Any) -> None:
    """Finish the jobs that the program has left."""
    async for item in queue:
        with contextlib.suppress(ConnectionError):
            async with item:
                await work(run, item, actor="successor")


# -- steps of the forms


async def _goes_on(run: Any) -> bool:
    """Return whether to begin another loop or read: at once, or after a pause."""
    if pause_s := run.pause_s():
        await run.kit.sleep(pause_s)
    return bool(run.goes_on)


async def _read(run: Any, events: Any) -> Any:
    """Read outside a loop. Return None at a timeout, and at the end."""
    way = run.rng.randrange(3)
    with contextlib.suppress(StopAsyncIteration, TimeoutError):
        if way == 0:
            return await events.next(run.timeout_s())
        if way == 1 and not run.party.is_blocking:
            return await asyncio.wait_for(anext(events), run.timeout_s())
        return await anext(events)
    return None


async def _acquire(run: Any, events: Any) -> Any:
    with contextlib.suppress(fdn.DeadlineExceeded, fdn.NoQuorum, fdn.Unreachable):  # a queue's timeout
        return await events.acquire(timeout=run.timeout_s())
    return None


async def _in_block(run: Any, held: Any, entered: Any = None, stalls: bool = False) -> None:
    with contextlib.suppress(ConnectionError):
        async with held:
            if entered is not None:
                entered.set()
            await work(run, *(held if isinstance(held, list) else [held]), stalls=stalls)


async def _settle(run: Any, held: Any) -> None:
    """Work on an event, an item or a batch: in its block, or with its own marks."""
    if run.rng.random() < 0.5 or (run.plan.source == "jobs" and isinstance(held, list)):
        await _in_block(run, held)
    elif run.plan.source == "jobs":
        is_done = False
        try:
            with contextlib.suppress(ConnectionError):
                await work(run, held)
                is_done = True
        finally:
            await held.release(done=is_done)
    else:
        try:
            await work(run, *(held if isinstance(held, list) else [held]))
            mark = held.mark_handled
        except ConnectionError as error:
            mark = functools.partial(held.mark_failed, error)
        if run.rng.random() < 0.3:
            await run.kit.on_thread(mark)
        else:
            mark()


async def _work_and_mark(run: Any, events: Any, event: Any) -> None:
    try:
        await work(run, event)
    except ConnectionError as error:
        events.mark_failed(error)
    else:
        events.mark_handled()


async def _one_loop(run: Any, events: Any) -> None:
    async for event in events:
        if run.skips(event):
            break
        await work(run, event)


# -- the forms


async def plain_loop(run: Any, events: Any) -> None:
    """Catch an error outside the loop, and loop again: over the subscription, or over one iterator of it."""
    iterable = events if run.rng.random() < 0.7 else aiter(events)
    while await _goes_on(run):
        with contextlib.suppress(ConnectionError):
            await _one_loop(run, iterable)


async def loop_with_limit(run: Any, events: Any) -> None:
    """Let a timeout end the loop, during its wait or its work."""
    while await _goes_on(run):
        with contextlib.suppress(ConnectionError, TimeoutError):
            await asyncio.wait_for(_one_loop(run, events), run.timeout_s())


async def loop_on_helper(run: Any, events: Any) -> None:
    """Run each loop in a new task, or as a new job of a pool."""
    while await _goes_on(run):
        with contextlib.suppress(ConnectionError):
            await run.kit.on_helper(_one_loop, run, events)


async def mark_and_break(run: Any, events: Any) -> None:
    """Begin a new loop for each event."""
    while await _goes_on(run):
        with contextlib.suppress(ConnectionError):
            async for event in events:
                await work(run, event)
                events.mark_handled()
                break


async def loop_that_marks(run: Any, events: Any) -> None:
    """Catch an error inside the loop, and mark the event as failed."""
    async for event in events:
        try:
            await work(run, event)
        except ConnectionError as error:
            events.mark_failed(error)


async def next_and_mark(run: Any, events: Any) -> None:
    """Read without a loop, and mark through the subscription."""
    while await _goes_on(run):
        if (event := await _read(run, events)) is None:
            continue
        if run.party.is_blocking or run.rng.random() < 0.7:  # a pool's thread inherits no context
            await _work_and_mark(run, events, event)
        else:
            await run.kit.on_helper(_work_and_mark, run, events, event)


async def next_and_settle(run: Any, events: Any) -> None:
    """Read without a loop, and settle the event itself, perhaps on a helper."""
    while await _goes_on(run):
        if (event := await _read(run, events)) is not None:
            await (_settle(run, event) if run.rng.random() < 0.7 else run.kit.on_helper(_settle, run, event))


async def read_ahead(run: Any, events: Any) -> None:
    """Try a second read before the work on the first event."""
    while await _goes_on(run):
        if (event := await _read(run, events)) is not None:
            with contextlib.suppress(fdn.BadRequest):
                if await events.next(0.01) is not None:
                    run.ledger.fault("error", "a read was not refused, although the previous event was untouched")
            await _settle(run, event)


async def loop_with_blocks(run: Any, events: Any) -> None:
    """Settle each event of a loop. An error may also leave the block and the loop."""
    while await _goes_on(run):
        with contextlib.suppress(ConnectionError):
            async for event in events:
                if run.skips(event):
                    break
                if run.rng.random() < 0.5:
                    await _settle(run, event)
                else:
                    async with event:
                        await work(run, event)


async def blocks_with_limit(run: Any, events: Any) -> None:
    """Cancel a block that takes too long, and go on with the loop."""
    async for event in events:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(_in_block(run, event, stalls=True), _LIMIT_S)


async def loop_hands_over(run: Any, events: Any) -> None:
    """Go on with the loop as soon as a helper has entered the event."""
    async for event in events:
        entered = run.kit.flag()
        run.start_job(_in_block, run, event, entered).add_done_callback(lambda _, entered=entered: entered.set())
        await entered.wait()


async def acquire_for_pool(run: Any, events: Any) -> None:
    """Hold several events, which a pool settles in any order."""
    while await _goes_on(run):
        if (event := await _acquire(run, events)) is not None:
            run.start_job(_settle, run, event)


async def pool_takes_turns(run: Any, events: Any) -> None:
    """Read each event in a new task, or in a new job of a pool."""

    async def turn() -> None:
        if (event := await (_acquire if run.plan.source == "jobs" else _read)(run, events)) is not None:
            await _in_block(run, event)

    while await _goes_on(run):
        await run.kit.on_helper(turn)


async def batches(run: Any, events: Any) -> None:
    """Settle lists of events as one."""
    while await _goes_on(run):
        async for batch in events.batches(_HELD_MAX, within=run.rng.choice((0.001, 0.02, 0.1))):
            if run.skips(*batch):
                break
            await _settle(run, batch)


async def batches_with_limit(run: Any, events: Any) -> None:
    """Let a timeout end the read of an incomplete batch."""
    while await _goes_on(run):
        with contextlib.suppress(StopAsyncIteration, TimeoutError):
            lists = aiter(events.batches(_HELD_MAX, within=0.05))
            await _settle(run, await asyncio.wait_for(anext(lists), run.timeout_s()))


async def loop_feeds_pool(run: Any, queue: Any) -> None:
    """Pass items to a pool without waiting. The loop may refuse its next step, but it may not finish the item."""

    async def job(item: Any) -> None:
        await run.kit.sleep(run.pause_s())
        try:
            await _in_block(run, item)
        except fdn.BadRequest:
            run.ledger.miss("reader", [run.number(item)], "the loop has returned the item")

    while await _goes_on(run):
        with contextlib.suppress(fdn.BadRequest):
            async for item in queue:
                run.start_job(job, item)
        await run.kit.sleep(0.05)
