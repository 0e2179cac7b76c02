"""The blob benchmark: the speed and memory of a verified transfer between two processes."""

import contextlib
import dataclasses
import tempfile
from collections.abc import Callable
from typing import Any, Final

from fdn.bench.memory import MemoryWatch
from fdn.bench.worker import BenchProcess

__all__ = ("BlobPlan", "measure_blob")

_REPLY_TIMEOUT_S: Final = 600.0
_GIB: Final = 1024 * 1024 * 1024
_MODES: Final = {"frames": False, "shared": True}


@dataclasses.dataclass(frozen=True, slots=True)
class BlobPlan:
    """The options of one run of the blob benchmark.

    Attributes:
        size: The blob's size in bytes.
        times: The number of fetches in each transfer mode.
        cuts: How often all connections between the two processes are cut during each fetch.
        say: Called with a progress message when a step begins.
    """

    size: int = _GIB
    times: int = 3
    cuts: int = 0
    say: Callable[[str], None] = lambda text: None


def measure_blob(plan: BlobPlan) -> dict[str, Any]:
    """Start a holder and a fetcher for each transfer mode, fetch the blob, and stop the processes.

    Returns:
        The figures of two modes: `frames` (the holder's file, over TCP) and `shared` (the holder's shared memory,
        passed as handles). `mb_s` is the speed of the fastest fetch, and `received` lists the bytes of each fetch.
        `extra_mib` is each process's peak memory growth during the fetches; shared memory counts in every process that
        maps it. With cuts, `cut` lists the number of connections that each cut closed, and `whole` says whether every
        fetch had the original's digest.
    """
    return {"size": plan.size, **{mode: _measure(plan, mode) for mode in _MODES}}


def _measure(plan: BlobPlan, mode: str) -> dict[str, Any]:
    shared = _MODES[mode]
    endpoint = "tcp://127.0.0.1:0"
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="fdn-bench-"))
        holder = stack.enter_context(BenchProcess("blob-holder", endpoint=endpoint, folder=folder, shared=shared))
        join = holder.ready["endpoint"]
        fetcher = stack.enter_context(BenchProcess("blob-taker", endpoint=endpoint, join=join, shared=shared))
        plan.say(f"{mode}: creating the blob")
        fetcher.request("make", _REPLY_TIMEOUT_S, size=plan.size)
        plan.say(f"{mode}: fetching the blob")
        with MemoryWatch({"holder": holder.pid, "taker": fetcher.pid}) as watch:
            rounds = [fetcher.request("take", _REPLY_TIMEOUT_S, cuts=plan.cuts) for _ in range(plan.times)]
    memory = watch.report()
    cut = {"cut": [one["cut"] for one in rounds], "whole": all(one["whole"] for one in rounds)} if plan.cuts else {}
    return cut | {
        "mb_s": round(max(one["received"] / one["elapsed_s"] for one in rounds) / 1e6, 1),
        "received": [one["received"] for one in rounds],
        "extra_mib": {name: round(of["peak_mib"] - of["begin_mib"], 1) for name, of in memory.items()},
    }
