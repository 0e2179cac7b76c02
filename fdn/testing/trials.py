"""Runs a test under the faults of many seeds, and shrinks a failure to the few faults that it takes."""

import contextlib
import functools
import gc
import inspect
import random
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Final, ParamSpec, TypeVar

from fdn.errors import BadRequest
from fdn.testing.clock import virtual
from fdn.testing.nemesis import KINDS, TRIAL, USUAL_KINDS, Trial, draw_faults
from fdn.values.durations import Duration, to_seconds

__all__ = ("repeatable", "shrink", "under_faults")

_P = ParamSpec("_P")
_T = TypeVar("_T")
_SHRINK_RUNS_MAX: Final = 30


def under_faults(
    seeds: int = 20,
    *,
    seed: int | None = None,
    kinds: Sequence[str] = USUAL_KINDS,
    duration: Duration = 30.0,
    only: Collection[int] | None = None,
) -> Callable[[Callable[_P, Any]], Callable[_P, None]]:
    """Run a test on `Cluster` once for each seed, while nodes crash and links and disks fail.

    ```python
    @fdn.testing.under_faults(seeds=50)
    @fdn.testing.virtual
    async def test_each_order_is_charged_once() -> None: ...
    ```

    The error of a failing seed gets a note with the faults that it takes, and with the arguments that replay it.

    Args:
        seeds: The number of seeds, from 0 on.
        seed: Run only this seed.
        kinds: The kinds of fault. Each seed uses some of them.
        duration: The virtual time in which faults begin. `Cluster.recover` ends them earlier.
        only: The numbers of the seed's faults that happen. The default is all.

    Raises:
        BadRequest: An argument is invalid, or the test enters no `Cluster`.
    """
    if type(seeds) is not int or seeds < 1:
        raise BadRequest(f"seeds={seeds!r} is not a number of seeds", hint="write @under_faults(seeds=20)")
    kinds = [kinds] if isinstance(kinds, str) else kinds
    if unknown := [kind for kind in kinds if kind not in KINDS]:
        raise BadRequest(f"{unknown[0]!r} is not a kind of fault", hint=f"expected {', '.join(KINDS)}")
    duration_s = to_seconds("duration", duration, required=True)

    def decorate(test: Callable[_P, Any]) -> Callable[_P, None]:
        play = virtual(test) if inspect.iscoroutinefunction(test) else test

        @functools.wraps(test)
        def run(*arguments: _P.args, **keywords: _P.kwargs) -> None:
            for number in range(seeds) if seed is None else (seed,):
                faults = [it for it in draw_faults(number, kinds, duration_s) if only is None or it.number in only]
                _try(functools.partial(play, *arguments, **keywords), Trial(number, faults), may_shrink=only is None)

        return run

    return decorate


def _try(test: Callable[[], object], trial: Trial, *, may_shrink: bool) -> None:
    error = _play(test, trial)
    if error is None:
        if trial.nemesis is None:
            raise BadRequest("the test has entered no cluster", hint="write `async with Cluster(3, app=app)`")
        return
    smallest = (trial, error)

    def fails(faults: Sequence[Any]) -> bool:
        nonlocal smallest
        other = _play(test, attempt := Trial(trial.seed, faults))
        if other is not None and type(other) is type(error):
            smallest = (attempt, other)
        return smallest[0] is attempt

    happened = {it.number for it in trial.nemesis.injected} if trial.nemesis else set()
    shrink([it for it in trial.faults if it.number in happened], fails, _SHRINK_RUNS_MAX if may_shrink else 0)
    kept, error = smallest
    lines = [str(fault) for fault in (kept.nemesis.injected if kept.nemesis else ())] or ["  none"]
    replay = f"replay it with seed={trial.seed}, only={[it.number for it in kept.faults]} in @under_faults"
    error.add_note("\n".join([f"seed {trial.seed} fails with these faults:", *lines, replay]))
    raise error


def _play(test: Callable[[], object], trial: Trial) -> BaseException | None:
    token = TRIAL.set(trial)
    try:
        with repeatable(trial.seed):
            test()
    except BaseException as error:
        if not isinstance(error, Exception) and type(error).__name__ != "Failed":  # as `pytest.raises` fails a test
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
    """Find a small part of a schedule that still makes the run fail. Delta debugging (Zeller and Hildebrandt, 2002).

    Args:
        faults: With all of them it fails.
        fails: Runs with some of them.
        runs_max: No more runs than this; the best so far is returned then.

    Returns:
        The places in `faults` of those that remain, and how many runs that took.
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
            if fails([faults[place] for place in left]):
                kept, parts = left, max(parts - 1, 2)
                break
            if runs >= runs_max:
                break
        else:
            if parts >= len(kept):
                break
            parts = min(len(kept), parts * 2)
    return tuple(kept), runs


def _without_each_part(places: Sequence[int], parts: int) -> Iterator[list[int]]:
    size = -(-len(places) // parts)
    for start in range(0, len(places), size):
        yield [*places[:start], *places[start + size :]]
