"""The mixed-traffic benchmark: the latency of coordination round trips while bulk data saturates the link.

It measures head-of-line blocking in an open loop. The contestants are fdn, Distributed Erlang, and B0, a baseline that
sends everything over one connection (`fdn.bench.one_connection`). They take turns within one run, idle and saturated.

Then come the scenarios, which must not delay coordination either: a consumer that stops reading, user code that blocks
its event loop, and a peer that acknowledges nothing (SIGSTOP). fdn runs all three, and B0 the first two.
"""

import contextlib
import dataclasses
import signal
import statistics
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from fdn.bench import erlang
from fdn.bench.pauses import Pause, PauseDetector, paused_seconds
from fdn.bench.plan import REPLY_TIMEOUT_S, ROUNDS, announced_rounds, rotated
from fdn.bench.round_statistics import incidents, tail, tail_of_rounds
from fdn.bench.worker import BenchProcess

__all__ = ("PEERS", "SCENARIOS", "Contestant", "MixedPlan", "measure_mixed")

PEERS: Final = ("b0", "erlang")
SCENARIOS: Final = ("reader_stopped", "peer_stopped", "loop_blocked")
_STATES: Final = ("idle", "saturated")
_OBJECT_BYTES: Final = 8 * 1024 * 1024
_WARM_UP_S: Final = 0.3
_SCENARIO_S: Final = 1.5


@dataclasses.dataclass(frozen=True, slots=True)
class MixedPlan:
    """The options of one run of the mixed-traffic benchmark.

    Attributes:
        duration_s: Seconds that each system spends idle, and again saturated, summed over all rounds.
        rate: Round trips a second.
        size: Bytes of a bulk object.
        senders: The number of concurrent bulk senders. Each sends its next object as soon as the last was accepted.
        peers: The systems measured besides fdn, out of `PEERS`.
        rounds: The number of rounds in each state.
        scenario_s: The duration of each of `SCENARIOS`; 0 skips them.
        say: Called with a progress message when a step begins.
    """

    duration_s: float = 5.0
    rate: float = 500.0
    size: int = _OBJECT_BYTES
    senders: int = 4
    peers: tuple[str, ...] = ("b0",)
    rounds: int = ROUNDS
    scenario_s: float = _SCENARIO_S
    say: Callable[[str], None] = lambda text: None


@dataclasses.dataclass(frozen=True, slots=True)
class Contestant:
    """One system under measurement.

    Attributes:
        run: Runs one round, given the command's name and arguments.
        stopped: The worker that the scenario `peer_stopped` freezes, if the system has one.
        scenarios: The `SCENARIOS` that the system supports.
    """

    run: Callable[..., dict[str, Any]]
    stopped: BenchProcess | None = None
    scenarios: tuple[str, ...] = ()


def measure_mixed(plan: MixedPlan) -> dict[str, Any]:
    """Start the processes, measure in rounds, and stop the processes.

    Returns:
        fdn's figures at the top level, and the same figures under `b0` and `erlang`. `idle` and `saturated` have the
        round trips' `count` and their latencies from the due time. `p50_us` and `p99_us` are medians of the rounds,
        while `p999_us` and `max_us` cover all rounds. `bulk_mb_s` is the median throughput, and `sent` and `received`
        count objects. `incidents` counts the saturated round trips that exceeded the idle p99 by over 10 ms, after
        subtracting pauses of the machine. `excused` counts those that exceeded it only because of such pauses. Each of
        `scenarios` has latencies and incidents too. `machine` says whether pauses were watched, their total and the
        longest. `skipped` names the systems that were not measured, with the reason.
    """
    skipped = {"erlang": reason} if "erlang" in plan.peers and (reason := erlang.skip_reason()) else {}
    rounds: dict[str, dict[str, list[dict[str, Any]]]] = {}
    with PauseDetector() as pauses, contextlib.ExitStack() as stack:
        contestants = {"fdn": stack.enter_context(_fdn())}
        if "b0" in plan.peers:
            contestants["b0"] = stack.enter_context(_b0())
        if "erlang" in plan.peers and "erlang" not in skipped:
            contestants["erlang"] = stack.enter_context(_erlang())
        work = [(name, state) for name in contestants for state in _STATES]
        plan.say("warming up")
        for name, state in work:
            _one_round(contestants[name], state, plan, _WARM_UP_S)
            rounds.setdefault(name, {})[state] = []
        for number in announced_rounds(plan.rounds, plan.say):
            for name, state in rotated(work, number):
                rounds[name][state].append(_one_round(contestants[name], state, plan, plan.duration_s / plan.rounds))
        scenarios = {name: _scenarios(contestant, plan) for name, contestant in contestants.items()}
    reports = {name: _report(rounds[name], scenarios[name], pauses.found) for name in rounds}
    paused_ms = [(ended - began) * 1e3 for began, ended in pauses.found]
    return {
        **reports.pop("fdn"),
        **reports,
        "machine": {
            "watched": pauses.watched,
            "paused_ms": round(sum(paused_ms), 1),
            "longest_ms": round(max(paused_ms, default=0.0), 1),
        },
        "skipped": skipped,
        "load": {"rate": plan.rate, "size": plan.size, "senders": plan.senders, "rounds": plan.rounds},
    }


def _one_round(contestant: Contestant, state: str, plan: MixedPlan, seconds: float) -> dict[str, Any]:
    load = {"senders": plan.senders, "size": plan.size} if state == "saturated" else {}
    return contestant.run(state, rate=plan.rate, seconds=seconds, **load)


def _scenarios(contestant: Contestant, plan: MixedPlan) -> dict[str, dict[str, Any]]:
    results = {}
    for name in contestant.scenarios if plan.scenario_s else ():
        plan.say(name.replace("_", " "))
        if name == "peer_stopped":
            assert contestant.stopped is not None
            contestant.stopped.signal(signal.SIGSTOP)
        try:
            results[name] = contestant.run(name, rate=plan.rate, seconds=plan.scenario_s, senders=plan.senders)
        finally:
            if name == "peer_stopped" and contestant.stopped is not None:
                contestant.stopped.signal(signal.SIGCONT)
    return results


def _report(
    rounds: dict[str, list[dict[str, Any]]], scenarios: dict[str, dict[str, Any]], pauses: Sequence[Pause]
) -> dict[str, Any]:
    report: dict[str, Any] = {state: tail_of_rounds([*map(_durations_s, of)]) for state, of in rounds.items()}
    # `incidents` adds its margin of 10 ms to this baseline.
    limit_us = report["idle"]["p99_us"]
    saturated = rounds["saturated"]
    return report | {
        "bulk_mb_s": round(statistics.median(one["bulk_mb_s"] for one in saturated), 1),
        "sent": sum(one["sent"] for one in saturated),
        "received": sum(one["received"] for one in saturated),
        **_incidents(saturated, limit_us, pauses),
        "unanswered": sum(one["unanswered"] for of in rounds.values() for one in of),
        "scenarios": {
            name: {
                **tail(_durations_s(result)),
                **_incidents([result], limit_us, pauses),
                **({"held_up": result["held_up"]} if "held_up" in result else {}),
            }
            for name, result in scenarios.items()
        },
        "rounds": [
            {state: tail(_durations_s(of[number])) for state, of in rounds.items()}
            | {"bulk_mb_s": round(saturated[number]["bulk_mb_s"], 1)}
            for number in range(len(saturated))
        ],
    }


def _durations_s(result: dict[str, Any]) -> list[float]:
    return [duration_s for _, duration_s in result["round_trips"]]


def _incidents(results: Sequence[dict[str, Any]], limit_us: float, pauses: Sequence[Pause]) -> dict[str, int]:
    """Count the slow round trips: `incidents` are slow without the machine's pauses, and `excused` only with them."""
    round_trips = [each for result in results for each in result["round_trips"]]
    own = incidents(
        (took_s - paused_seconds(pauses, due_at, due_at + took_s) for due_at, took_s in round_trips), limit_us
    )
    return {"incidents": own, "excused": incidents((took_s for _, took_s in round_trips), limit_us) - own}


@contextlib.contextmanager
def _fdn() -> Iterator[Contestant]:
    with contextlib.ExitStack() as stack:
        endpoint = "tcp://127.0.0.1:0"
        receiver = stack.enter_context(BenchProcess("mixed-receiver", endpoint=endpoint, name="receiver"))
        join = receiver.ready["endpoint"]
        stopped = stack.enter_context(BenchProcess("mixed-receiver", endpoint=endpoint, name="stopped", join=join))
        sender = stack.enter_context(BenchProcess("mixed-sender", endpoint=endpoint, join=join))

        def run(command: str, **arguments: Any) -> dict[str, Any]:
            return sender.request(command, REPLY_TIMEOUT_S, **arguments)

        # `peer_stopped` comes last, because the stopped member may be declared dead.
        yield Contestant(run, stopped, ("reader_stopped", "loop_blocked", "peer_stopped"))


@contextlib.contextmanager
def _b0() -> Iterator[Contestant]:
    with (
        BenchProcess("b0-receiver", endpoint="tcp://127.0.0.1:*") as receiver,
        BenchProcess("b0-sender", **receiver.ready) as sender,
    ):

        def run(command: str, **arguments: Any) -> dict[str, Any]:
            # B0's receiver serves one round for each command, and replies when the round has ended.
            receiver.send("serve")
            result = sender.request(command, REPLY_TIMEOUT_S, **arguments)
            receiver.read_reply(REPLY_TIMEOUT_S)
            return result

        # B0 skips `peer_stopped`: each pair has its own connection, so a stopped third process delays no other pair.
        yield Contestant(run, None, ("reader_stopped", "loop_blocked"))


@contextlib.contextmanager
def _erlang() -> Iterator[Contestant]:
    with erlang.pair() as (receiver, sender):

        def run(command: str, **arguments: Any) -> dict[str, Any]:
            # `tally` waits for `expected` objects in total, so 0 returns the totals at once.
            before = receiver.request("tally", REPLY_TIMEOUT_S, expected=0)
            result = sender.request(command, REPLY_TIMEOUT_S, **arguments)
            after = receiver.request("tally", REPLY_TIMEOUT_S, expected=before["received"] + result["sent"])
            result["received"] = after["received"] - before["received"]
            elapsed_s = after["ended_at"] - result["started_at"]
            result["bulk_mb_s"] = (after["bytes"] - before["bytes"]) / elapsed_s / 1e6
            return result

        yield Contestant(run)
