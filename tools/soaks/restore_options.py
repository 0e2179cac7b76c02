"""The last round of `soak restore`: streams, tasks and keys with every option, and a restore that outlasts the sweeps.

Each option occurs alone, and the seed draws further combinations. The round compares the restored cluster with its own
record of what it has written.
"""

import asyncio
import dataclasses
import os
import random
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import fdn
from fdn.cli.connection import send_request
from fdn.services.backup.file_format import BackupReader, RecordParser
from fdn.services.backup.requests import BeginRestore, FinishRestore, WriteRestore
from fdn.testing import ProcessCluster
from tools.runs import say

__all__ = ("STREAM_OPTIONS", "TASK_OPTIONS", "app", "play")

_Options = dict[str, Any]

STREAM_OPTIONS: Final[list[_Options]] = [
    {"copies": 1},
    {"copies": 2},
    {"keep": 3600.0},
    {"events_max": 3},
    {"events_max": 1000},
    {"bytes_max": 65536},
    {"dedup_window": 3600.0},
]
TASK_OPTIONS: Final[list[_Options]] = [
    {"retries": 2, "backoff": "100ms", "backoff_max": "1s", "retry_on": LookupError, "no_retry": KeyError},
    {"timeout": "1m", "soft_timeout": "50s"},
    {"priority": 5},
    {"concurrency": 1},
    {"concurrency": 2, "per": "user"},
    {"rate": "20/s"},
    {"keep": "1h"},
    {"slots": 1},
    {"threads": 2},
    {"processes": 1, "memory": "1GiB", "recycle_after": 100},
    {"cron": "0 4 1 1 *", "timezone": "Europe/Berlin"},
    {"every": "30d"},
    {"per": "user", "key_rate": "20/s"},
    {"per": "user", "ordered": True},
    {"per": "user", "fair": True},
    {"shared": "mail", "rate": "50/s"},
    {"unique": True},
    {"debounce": "100ms"},
    {"expires": "1h"},
]
_SEED: Final = "SOAK_RESTORE_SEED"
_NODES: Final = 3
_DRAWN: Final = 6  # combinations of options, of streams and of tasks
_EVENTS: Final = 8
_PIECES: Final = 3
_PAUSE_S: Final = 2.5  # after each piece; the logs are swept each second
_BRIEF_S: Final = 5.0  # of a key that expires before the restore ends
_WAIT_S: Final = 120.0


def _drawn(table: list[_Options], rng: random.Random) -> list[_Options]:
    """Return each row of a table, and some unions of three rows."""
    unions = [{key: it for row in rng.sample(table, 3) for key, it in row.items()} for _ in range(_DRAWN)]
    return [*table, *unions]


def _app_of(seed: int) -> fdn.App:
    made = fdn.App("options")
    for place, options in enumerate(_drawn(TASK_OPTIONS, random.Random(seed))):

        def double(number: int = 0, user: str = "") -> int:
            return 2 * number

        try:
            made.task(name=f"task{place}", **options)(double)
        except fdn.ConfigError:
            if place < len(TASK_OPTIONS):  # only a drawn union may contradict itself
                raise
    return made


app: Final = _app_of(int(os.environ.get(_SEED, "0")))


@dataclasses.dataclass
class _Record:
    """What the old cluster has acknowledged. A key's value is None if the key must not return."""

    streams: dict[str, _Options] = dataclasses.field(default_factory=dict)
    results: dict[tuple[str, str], int] = dataclasses.field(default_factory=dict)  # by task name and id
    keys: dict[str, bytes | None] = dataclasses.field(default_factory=dict)


def play(seed: int) -> dict[str, Any]:
    """Return the numbers of streams, tasks and keys, and a sentence for each one that has come back wrong."""
    say(f"soak: every option, with seed {seed}")
    arguments = ("--expect", str(_NODES))
    with tempfile.TemporaryDirectory(prefix="fdn-restore-") as folder:
        file = Path(folder) / "options.fdn"
        with ProcessCluster(Path(folder) / "old", environment={_SEED: str(seed)}) as old:
            old.start(_NODES, *arguments, app=f"{__name__}:app")
            record = asyncio.run(_back_up(old, file, seed))
        with ProcessCluster(Path(folder) / "new", environment={_SEED: str(seed)}) as new:
            new.start(_NODES, *arguments, app=f"{__name__}:app")
            _restore_slowly(new, file)
            wrong = asyncio.run(_compare(new, record))
    return {"streams": len(record.streams), "tasks": len(record.results), "keys": len(record.keys), "wrong": wrong}


def _client(cluster: ProcessCluster) -> fdn.Client:
    return fdn.Client(cluster.nodes[0].endpoint, cluster=cluster.name, timeout=_WAIT_S)


async def _back_up(cluster: ProcessCluster, file: Path, seed: int) -> _Record:
    record = _Record()
    rng = random.Random(seed)
    async with _client(cluster) as client:
        for place, options in enumerate(_drawn(STREAM_OPTIONS, rng)):
            name = f"stream{place}"
            await client.streams.create(name, f"{name}.>", **options)
            for number in range(_EVENTS):
                await client.publish(f"{name}.event", number, id=f"e{number}")
            record.streams[name] = options
        await asyncio.gather(*(_submit(client, name, record, rng) for name in _app_of(seed).tasks))
        await _write_keys(client, record)
        environment = {"FDN_JOIN": cluster.nodes[0].endpoint, "FDN_CLUSTER": cluster.name}
        command = cluster.spawn("backup", str(file), environment=environment)
        if status := await asyncio.to_thread(command.wait, _WAIT_S):  # the client still holds its ephemeral keys
            raise RuntimeError(f"fdn backup has ended with {status}")
    return record


async def _submit(client: fdn.Client, name: str, record: _Record, rng: random.Random) -> None:
    """Let one task of a name finish, and leave others waiting behind a pause."""
    run = await client.submit(name, 1, "ann")
    await run.result(_WAIT_S)
    record.results[name, run.id] = 2
    await client.tasks.pause(name)
    choices: list[_Options] = [{}, {"after": 1.0}, {"at": time.time() + 5}, {"priority": -3}, {"id": "named"}]
    for number, options in enumerate(rng.sample(choices, 3), start=2):
        run = await client.submit(name, number, kwargs={"user": rng.choice(("ann", "bob"))}, **options)
        record.results[name, run.id] = 2 * number


async def _write_keys(client: fdn.Client, record: _Record) -> None:
    lifetimes: dict[str, _Options] = {
        "lasting": {},
        "long": {"ttl": "1h"},
        "brief": {"ttl": _BRIEF_S},
        "ephemeral": {"ephemeral": True},
    }
    async with client.lock("writer") as held:
        for lifetime, options in lifetimes.items():
            await client.kv.put(f"put/{lifetime}", "v", **options)
            await client.kv.put(f"guarded/{lifetime}", "v", guard=held, **options)
            await client.kv.cas(f"cas/{lifetime}", "v", revision=0, **options)
            put = fdn.Put(f"txn/{lifetime}", b"v", ephemeral="ephemeral" in options)
            await client.kv.txn(then=[put], ttl=options.get("ttl"))
            for verb in ("put", "guarded", "cas", "txn"):
                record.keys[f"{verb}/{lifetime}"] = b"v" if lifetime in ("lasting", "long") else None


def _restore_slowly(cluster: ProcessCluster, file: Path) -> None:
    """Send the requests of `fdn restore`, with a pause after each piece of the file, also after the last one."""
    with file.open("rb") as stream:
        data = b"".join(BackupReader(stream, file.name).blocks())
    parser = RecordParser()
    parser.feed(data)
    size = -(-len(data) // _PIECES)
    with cluster.nodes[-1].client() as client:
        id = send_request(client, BeginRestore(parser.manifest(), str(file), replace=True), timeout=_WAIT_S)
        for offset in range(0, len(data), size):
            send_request(client, WriteRestore(id, offset, data[offset : offset + size]), timeout=_WAIT_S)
            time.sleep(_PAUSE_S)
        send_request(client, FinishRestore(id), timeout=_WAIT_S)
    time.sleep(_PAUSE_S)


async def _compare(cluster: ProcessCluster, record: _Record) -> list[str]:
    wrong = []

    def expect(what: str, found: object, wanted: object) -> None:
        if found != wanted:
            wrong.append(f"{what}: {found!r}, and not {wanted!r}")

    async with _client(cluster) as client:
        for name, options in record.streams.items():
            info = await client.streams.info(name)
            expect(f"the options of {name}", {key: getattr(info, key) for key in options}, options)
            events = [event.payload async for event in client.replay(f"{name}.>")]
            expect(f"the events of {name} {options}", events, [*range(_EVENTS)][-options.get("events_max", _EVENTS) :])
            if "dedup_window" in options:
                again = await client.publish(f"{name}.event", _EVENTS - 1, id=f"e{_EVENTS - 1}")
                expect(f"a known id of {name} is a duplicate", getattr(again, "duplicate", None), True)
        for key, value in record.keys.items():
            row = await client.kv.get(key)
            expect(f"the key {key}", row and row.value, value)
        for name in sorted({name for name, _ in record.results}):
            await client.tasks.resume(name)
        for (name, id), result in record.results.items():
            run = client.tasks.run(name, id)
            try:
                found: object = await run.result(_WAIT_S), (await run.info()).attempts
            except fdn.Error as error:
                found = error
            expect(f"the result and the attempts of {name} {id}", found, (result, 1))
    return wrong
