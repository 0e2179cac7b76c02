"""`under_faults`: runs a test under the fault schedules of many seeds, and shrinks a failing schedule.

`fdn.testing.nemesis` draws and injects the faults. Shrinking uses delta debugging.
"""

import asyncio
import contextlib
import functools
import gc
import inspect
import random
import time
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Final, ParamSpec, TypeVar

import fdn
from fdn.errors import BadRequest
from fdn.testing.clock import virtual
from fdn.testing.nemesis import KINDS, TRIAL, USUAL_KINDS, PlannedFault, Trial, draw_faults
from fdn.values.durations import Duration, to_seconds

__all__ = ("repeatable", "shrink", "under_faults")

_P = ParamSpec("_P")
_T = TypeVar("_T")
_SHRINK_RUNS_MAX: Final = 30
_SHRINK_S_MAX: Final = 60.0  # of processor time


def under_faults(
    seeds: int = 20,
    *,
    seed: int | None = None,
    kinds: Sequence[str] = USUAL_KINDS,
    duration: Duration = 30.0,
    only: int | Collection[int] | None = None,
) -> Callable[[Callable[_P, Any]], Callable[_P, None]]:
    """Run a test on `Cluster` once for each seed, while nodes crash and links and disks fail.

    ```python
    @fdn.testing.under_faults(seeds=50)
    @fdn.testing.virtual
    async def test_each_order_is_charged_once() -> None: ...
    ```

    The error of a failing seed gets a note with the faults that it takes, and with the arguments that replay it.
    The faults hit the first `Cluster` that starts with nodes, and the seed replaces that cluster's own `seed`.

    Args:
        seeds: The number of seeds, from 0 on.
        seed: Run only this seed.
        kinds: The kinds of fault. Each seed uses some of them.
        duration: The virtual time in which faults begin. `Cluster.recover` ends them earlier.
        only: The numbers of the seed's faults that happen. The default is all.

    Raises:
        BadRequest: An argument is invalid, or the test enters no `Cluster`, or no seed meets a fault.
    """
    if type(seeds) is not int or seeds < 1:
        raise BadRequest(f"seeds={seeds!r} is not a number of seeds", hint="write @under_faults(seeds=20)")
    if seed is not None and type(seed) is not int:
        raise BadRequest(f"seed={seed!r} is not a seed", hint="pass the whole number that a failure has printed")
    kinds = [kinds] if isinstance(kinds, str) else kinds
    if unknown := [kind for kind in kinds if kind not in KINDS]:
        raise BadRequest(f"{unknown[0]!r} is not a kind of fault", hint=f"expected {', '.join(KINDS)}")
    duration_s = to_seconds("duration", duration, required=True)

    # normalise to a list, but keep None
    only = [only] if isinstance(only, int) else only if only is None else [*only]

    def decorate(test: Callable[_P, Any]) -> Callable[_P, None]:
        play = virtual(test) if inspect.iscoroutinefunction(test) else test

        @functools.wraps(test)
        def run(*arguments: _P.args, **keywords: _P.kwargs) -> None:
            if asyncio._get_running_loop() is not None:
                raise BadRequest("an event loop runs already", hint="write @under_faults() above @virtual")
            injected = 0
            for number in range(seeds) if seed is None else (seed,):
                faults = [it for it in draw_faults(number, kinds, duration_s) if only is None or it.number in only]
                trial = Trial(number, faults)
                _run_and_shrink(functools.partial(play, *arguments, **keywords), trial, may_shrink=only is None)
                injected += len(trial.injected)
            # `only=[]` deliberately replays a run without faults
            if not injected and only != []:
                hint = "let the test work for some seconds before recover(), and check kinds=, duration= and only="
                raise BadRequest("the test has met no fault", hint=hint)

        return run

    return decorate


def _run_and_shrink(test: Callable[[], object], trial: Trial, *, may_shrink: bool) -> None:
    """Run one trial.

    If it fails, shrink its schedule if allowed, and raise the error with a note on how to replay it.
    """
    error = _run_trial(test, trial)
    if error is None:
        if trial.nemesis is None:
            raise BadRequest("the test has entered no cluster", hint="write `async with Cluster(3, app=app)`")
        return
    smallest = (trial, error)
    signature = _failure_signature(error)
    ends_at = time.process_time() + _SHRINK_S_MAX

    def fails(faults: Sequence[PlannedFault]) -> bool:
        nonlocal smallest
        attempt = Trial(trial.seed, faults)
        other = _run_trial(test, attempt) if time.process_time() < ends_at else None
        if other is not None and _failure_signature(other) == signature:
            smallest = (attempt, other)
        # true only if this attempt failed in the same way, and so has replaced `smallest`
        return smallest[0] is attempt

    happened = {it.number for it in trial.injected}
    # first drop the faults that were never injected; `fails` keeps the best run in `smallest`, so the result of
    # `shrink` is not needed
    if may_shrink and happened and fails(faults := [it for it in trial.faults if it.number in happened]):
        shrink(faults, fails, _SHRINK_RUNS_MAX)
    kept, error = smallest
    head = f"seed {trial.seed} fails {'with these faults:' if kept.injected else 'without any fault'}"
    # the seed's whole schedule replays without `only=`
    only = "" if kept is trial and may_shrink else f", only={[it.number for it in kept.faults]}"
    replay = f"replay it with seed={trial.seed}{only} in @under_faults"
    error.add_note("\n".join([head, *map(str, kept.injected), replay]))
    raise error


def _failure_signature(error: BaseException) -> object:
    """Return the signature that identifies a failure: its exception class, and its traceback lines outside fdn."""
    frames = traceback.extract_tb(error.__traceback__)
    return type(error), [(it.filename, it.lineno) for it in frames if not it.filename.startswith(fdn.__path__[0])]


def _run_trial(test: Callable[[], object], trial: Trial) -> BaseException | None:
    """Run the test once under the trial's faults, and return its exception, or None if it passes."""
    token = TRIAL.set(trial)
    try:
        with repeatable(trial.seed):
            test()
    except BaseException as error:
        # pytest's `Failed`, which `pytest.raises` raises, is not an `Exception`
        if not isinstance(error, Exception) and type(error).__name__ != "Failed":
            raise
        return error
    finally:
        TRIAL.reset(token)
    return None


@contextlib.contextmanager
def repeatable(seed: int) -> Iterator[None]:
    """Seed the module `random`, and postpone the garbage collector, whose finalisers run at no fixed moment."""
    state, collects = random.getstate(), gc.isenabled()
    random.seed(seed)
    gc.disable()
    try:
        yield
    finally:
        random.setstate(state)
        if collects:
            gc.collect(0)  # all objects of the run are still young
            gc.enable()


def shrink(
    faults: Sequence[_T], fails: Callable[[Sequence[_T]], bool], runs_max: int = 200
) -> tuple[tuple[int, ...], int]:
    """Find a small subset of a schedule that still fails, by delta debugging (Zeller and Hildebrandt, 2002).

    Args:
        faults: A schedule with which the run fails.
        fails: Runs the test with a subset of the faults, and returns whether it fails.
        runs_max: The limit on runs. When it is reached, the smallest failing subset so far is returned.

    Returns:
        The indexes in `faults` of the remaining faults, and the number of runs.
    """
    kept = [*range(len(faults))]
    runs = 0
    if runs_max > 0:
        runs = 1
        if fails(()):
            return (), runs
    parts = 2
    while len(kept) >= 2 and runs < runs_max:
        for left in _without_each_part(kept, parts):
            runs += 1
            if fails([faults[index] for index in left]):
                kept, parts = left, max(parts - 1, 2)
                break
            if runs >= runs_max:
                break
        else:
            if parts >= len(kept):
                break
            parts = min(len(kept), parts * 2)
    return tuple(kept), runs


def _without_each_part(indexes: Sequence[int], parts: int) -> Iterator[list[int]]:
    # divide, rounding up
    size = -(-len(indexes) // parts)
    for start in range(0, len(indexes), size):
        yield [*indexes[:start], *indexes[start + size :]]
