"""`soak restore`: a backup under load, all directories deleted, and a restore onto another number of nodes.

The soak runs twice, the second time with ten times the data. In a third round, the `drill`, the restore's command and
node are killed, and then old nodes return: first one, and then a majority. The soak does whatever fdn advises.
The round `options` restores streams, tasks and keys with every option, so slowly that the sweeps run meanwhile.

`missing` counts what was acknowledged before the backup began and is absent or different after the restore. `doubled`
counts events that occur twice. `inconsistent` counts the writers whose key, events, tasks and actor show different
moments. `gone_back` counts the tokens and sequences that do not exceed those which the old cluster gave out after the
backup.

Memory is the peak resident size of the two commands, and the largest growth of a node during a command.
"""

import asyncio
import collections
import contextlib
import itertools
import json
import random
import re
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

import fdn
from fdn.testing import ProcessCluster
from fdn.testing.node_process import NodeProcess, eventually
from tools.runs import NONE, SOME, RunParser, Targets, at_most, report, say
from tools.soaks import restore_options

__all__ = ("Tally", "app", "run", "verdict")

_FAULTS: Final = ("missing", "doubled", "inconsistent", "gone_back", "failed_writers")
_WRITERS: Final = 3
_UNDER_WAY: Final = 64
_EVENT_BYTES: Final = 2000
_TIME_RATIO_MAX: Final = 12.0
_COMMAND_GROWTH_MIB_MAX: Final = 10.0
_NODE_GROWTH_MIB_MAX: Final = 20.0  # caches of SQLite and of the allocator fill up to their limits
_COMMAND_S: Final = 600.0
_ADVICE_S: Final = 180.0
_TWO_GROUPS: Final = "consensus:two_groups"
_MIB: Final = 2**20

app = fdn.App("shop")


@app.actor("tally")
class Tally:
    """Counts its calls, and promises one task for each through the outbox."""

    state: int = 0

    async def add(self, writer: int, actor: fdn.ActorContext) -> None:
        """Count a call."""
        self.state += 1
        actor.submit(f"promised{writer}", self.state)

    async def count(self) -> int:
        """Return the number of calls."""
        return self.state


verdict: Final = Targets(
    {
        **dict.fromkeys(_FAULTS, NONE),
        "backup_time_ratio": at_most(_TIME_RATIO_MAX),
        "restore_time_ratio": at_most(_TIME_RATIO_MAX),
        "command_growth_mib": at_most(_COMMAND_GROWTH_MIB_MAX),
        "node_growth_mib": at_most(_NODE_GROWTH_MIB_MAX),
        "wrong_with_options": NONE,
        **{f"options.{it}": SOME for it in ("streams", "tasks", "keys")},
        "rounds.*.keys": SOME,
        "rounds.*.steps_during_backup": SOME,
    }
)


def run(arguments: Sequence[str]) -> int:
    """Run the soak and print its figures. Returns 1 if a target was missed."""
    parser = RunParser("soak restore", __doc__)
    parser.option("--events", 10_000, "events of 2 kB in the first round")
    parser.option("--before", 3, "nodes of the backed-up cluster")
    parser.option("--after", 5, "nodes of the restored cluster")
    parser.option("--seed", 0, "draws the combinations of options")
    options = parser.parse_args(arguments)
    if options.before < 3:
        parser.error("--before needs 3 nodes, so that a majority can return after the first")
    drawn = restore_options.play(options.seed)
    for sentence in drawn["wrong"]:
        say(f"soak: {sentence}")
    small, large = rounds = [_round(options.events * factor, options.before, options.after) for factor in (1, 10)]
    drill = _round(options.events, options.before, options.after, is_drill=True)
    faults = {name: small[name] + large[name] + drill[name] for name in _FAULTS}
    ratios = {f"{it}_time_ratio": round(large[f"{it}_s"] / small[f"{it}_s"], 2) for it in ("backup", "restore")}
    growths = {
        f"{it}_growth_mib": round(
            max(large[f"{of}_{it}_mib"] - small[f"{of}_{it}_mib"] for of in ("backup", "restore"))
        )
        for it in ("command", "node")
    }
    result = {**faults, **ratios, **growths, "rounds": rounds, "drill": drill}
    result |= {"wrong_with_options": len(drawn["wrong"]), "options": drawn}
    misses = verdict(result)
    return report(options.json, result | {"met": not misses}, misses)


def _round(events: int, before: int, after: int, *, is_drill: bool = False) -> dict[str, Any]:
    environment = {"FDN_BACKUP_PASSPHRASE": "the soak's passphrase"}
    with tempfile.TemporaryDirectory(prefix="fdn-restore-") as folder:
        file, figures = Path(folder) / "shop.fdn", {"events": events, "keys": events // 10, "tasks": events // 10}
        with ProcessCluster(Path(folder) / "old", environment=environment) as old:
            old.start(before, "--expect", str(before), app=f"{__name__}:app")
            acknowledged, numbers, measured = asyncio.run(_back_up(old, file, events))
            for node in old.nodes:
                node.kill()
            if not is_drill:
                for directory in old.folder.glob("*.data"):
                    shutil.rmtree(directory)
            with ProcessCluster(Path(folder) / "new", environment=environment) as new:
                new.start(after, "--expect", str(after), app=f"{__name__}:app", names=[f"r{it}" for it in range(after)])
                if is_drill:
                    _interrupt(new, file)
                figures |= _measured(new, "restore", file)
                if is_drill:
                    _bring_back(old, new)
                return figures | measured | asyncio.run(_compare(new, events, acknowledged, numbers))


def _target(cluster: ProcessCluster, node: NodeProcess) -> dict[str, str]:
    return {"FDN_JOIN": node.endpoint, "FDN_CLUSTER": cluster.name}


def _problem(node: NodeProcess, kind: str, word: str) -> str:
    """Wait for a problem whose id begins with `kind` and whose text has `word`, and return that text."""

    def find() -> str | None:
        with contextlib.suppress(fdn.Error), node.client() as client:
            texts = [f"{it.sentence}: {it.reason}" for it in client.problems.ls() if it.id.startswith(kind)]
            return next((it for it in texts if word in it), None)
        return None

    text = eventually(f"{node.name} lists the problem {kind}", find, _ADVICE_S) or ""
    say(f"soak: {node.name} says: {text}")
    return text


def _interrupt(cluster: ProcessCluster, file: Path) -> None:
    """Kill a restore's command and its node, and wait for the advice to repeat it."""
    node = cluster.nodes[-1]
    command = cluster.spawn("restore", str(file), environment=_target(cluster, node))
    part = file.stat().st_size // 4

    def has_written() -> bool:
        return any(it.stat().st_size > part for it in cluster.folder.glob("*.data/streams.db*"))

    eventually("the restore has written", lambda: command.poll() is not None or has_written(), _COMMAND_S)
    if command.poll() is not None:
        raise RuntimeError(f"fdn restore has ended with {command.returncode} before its interruption")
    command.kill()
    node.kill()
    node.start()
    cluster.settle()
    _problem(cluster.nodes[0], "restore_unfinished", "repeat `fdn restore")


def _bring_back(old: ProcessCluster, new: ProcessCluster) -> None:
    """Let one old node meet the restored cluster, and then the others."""
    first, seed, *others = old.nodes
    first.launch([new.nodes[0].endpoint])
    _follow(_problem(new.nodes[0], _TWO_GROUPS, first.name), old, new)
    for node in (seed, *others):
        node.launch([] if node is seed else [seed.endpoint])
        node.wait_ready()
    with seed.client(_ADVICE_S) as client:
        client.kv.put("written/after/the/restore", "by the old majority")
    old.spawn("join", new.nodes[0].endpoint, environment=_target(old, seed))
    advice = [_problem(node, _TWO_GROUPS, seed.name) for node in (seed, new.nodes[0])]
    for text in advice:
        _follow(text, old, new)


def _follow(advice: str, *clusters: ProcessCluster) -> None:
    """Stop each node that the advice names, and move its directory aside."""
    named = re.search(r"to keep \w+, restart ([^:]*):", advice)
    if named is None:
        raise RuntimeError(f"the advice names no node to restart: {advice}")
    for cluster in clusters:
        for node in (it for it in cluster.nodes if it.name in named[1].split(", ")):
            node.close()
            if (directory := cluster.folder / f"{node.name}.data").exists():
                directory.rename(directory.with_suffix(".aside"))


def _payload(number: int) -> bytes:
    return random.Random(number).randbytes(_EVENT_BYTES)


async def _each(count: int, work: Callable[[int], Awaitable[Any]]) -> list[Any]:
    results: list[Any] = []
    for start in range(0, count, _UNDER_WAY):
        results += await asyncio.gather(*map(work, range(start, min(count, start + _UNDER_WAY))))
    return results


def _client(cluster: ProcessCluster) -> fdn.Client:
    return fdn.Client(cluster.nodes[0].endpoint, cluster=cluster.name, timeout=60)


async def _numbers(client: fdn.Client) -> list[int]:
    """Return a new fencing token, sequence number and stream sequence number."""
    await client.publish("bulk.mark", b"")
    async with client.lock("door") as held:
        return [held.token, await client.sequence("invoices").next(), (await client.streams.info("bulk")).last]


async def _back_up(cluster: ProcessCluster, file: Path, events: int) -> tuple[list[int], list[int], dict[str, Any]]:
    """Return each writer's last step before the backup, the numbers after it, and its figures."""
    steps = [0] * _WRITERS

    async def write(client: fdn.Client, writer: int) -> None:
        for step in itertools.count(1):
            await client.kv.put(f"begun/{writer}", str(step))
            await client.publish(f"live.{writer}", step)
            await client.actor(Tally, str(writer)).add(writer)  # type: ignore[call-arg]  # the node passes `actor`
            await client.kv.put(f"ended/{writer}", str(step))
            steps[writer] = step

    say(f"soak: storing {events} events")
    async with _client(cluster) as client:
        for name in ("bulk", "live"):
            await client.streams.create(name, f"{name}.>")
        await _each(events, lambda it: client.publish("bulk.event", [it, _payload(it)]))
        await _each(events // 10, lambda it: client.kv.put(f"bulk/{it}", _payload(it)[:100]))
        await _each(events // 10, lambda it: client.submit("waits", _payload(it), id=f"t{it}"))
        writers = [asyncio.create_task(write(client, writer)) for writer in range(_WRITERS)]
        while min(steps) < 5 and not any(it.done() for it in writers):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        acknowledged = [*steps]
        try:
            figures = await asyncio.to_thread(_measured, cluster, "backup", file)
        finally:
            for writer in writers:
                writer.cancel()
            ends = await asyncio.gather(*writers, return_exceptions=True)
        figures["steps_during_backup"] = sum(steps) - sum(acknowledged)
        figures["failed_writers"] = sum(isinstance(it, Exception) for it in ends)
        return acknowledged, await _numbers(client), figures


async def _compare(cluster: ProcessCluster, events: int, acknowledged: list[int], numbers: list[int]) -> dict[str, Any]:
    async with _client(cluster) as client:

        async def has_key(number: int) -> bool:
            return (row := await client.kv.get(f"bulk/{number}")) is not None and row.value == _payload(number)[:100]

        async def has_task(number: int) -> bool:
            with contextlib.suppress(fdn.NotFound):
                return (await client.tasks.get(f"t{number}", "waits")).args == [_payload(number)]
            return False

        seen: collections.Counter[int] = collections.Counter()
        async for event in client.replay("bulk.event"):
            seen[event.payload[0]] += event.payload[1] == _payload(event.payload[0])
        missing = sum(not seen[number] for number in range(events))
        missing += [*await _each(events // 10, has_key), *await _each(events // 10, has_task)].count(False)
        doubled, inconsistent = sum(count > 1 for count in seen.values()), 0
        for writer, step in enumerate(acknowledged):
            rows = [await client.kv.get(f"{it}/{writer}") for it in ("begun", "ended")]
            begun, ended = (int(row.value) if row else 0 for row in rows)
            published = [event.payload async for event in client.replay(f"live.{writer}")]
            added = await client.actor(Tally, str(writer)).count()
            promised = await _promised(client, writer, added)
            missing += sum(max(0, step - it) for it in (ended, len(set(published)), added, promised))
            doubled += len(published) - len(set(published)) + max(0, promised - added)
            inconsistent += not (ended + 1 >= begun >= len(published) >= added == promised >= ended)
        gone_back = sum(new <= old for new, old in zip(await _numbers(client), numbers, strict=True))
    return {"missing": missing, "doubled": doubled, "inconsistent": inconsistent, "gone_back": gone_back}


async def _promised(client: fdn.Client, writer: int, expected: int) -> int:
    """Return the number of a writer's tasks, once the restored outbox has had time to deliver them."""
    ends_at = time.monotonic() + 20
    while True:
        count = sum(it.waiting for it in await client.tasks.counts() if it.name == f"promised{writer}")
        if count >= expected or time.monotonic() > ends_at:
            return count
        await asyncio.sleep(0.2)


def _measured(cluster: ProcessCluster, verb: str, file: Path) -> dict[str, Any]:
    """Run `fdn backup` or `fdn restore`, and sample the memory of the command and of the nodes."""
    say(f"soak: fdn {verb}")
    nodes, errors = [psutil.Process(node.pid) for node in cluster.nodes], cluster.folder / "errors"
    before, peak, growth = [it.memory_info().rss for it in nodes], 0, 0
    process = cluster.spawn(verb, str(file), "--json", errors=errors, environment=_target(cluster, cluster.nodes[-1]))
    command, ends_at = psutil.Process(process.pid), time.monotonic() + _COMMAND_S
    while process.poll() is None and time.monotonic() < ends_at:
        with contextlib.suppress(psutil.Error):
            peak = max(peak, command.memory_info().rss)
        growth = max(growth, *(it.memory_info().rss - rss for it, rss in zip(nodes, before, strict=True)))
        time.sleep(0.02)
    if process.poll() != 0:
        raise RuntimeError(f"fdn {verb} has failed: {errors.read_text()}")
    told = json.loads(process.communicate()[0])
    return {
        "file_mib": round(file.stat().st_size / _MIB, 1),
        "paused_s": told["paused_s"],
        f"{verb}_s": told["seconds"],
        f"{verb}_command_mib": round(peak / _MIB, 1),
        f"{verb}_node_mib": round(growth / _MIB, 1),
    }
