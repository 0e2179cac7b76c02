"""Models on a cluster in virtual time, with tiny models whose runs take virtual seconds."""

import asyncio
import collections
import dataclasses
import gc
import hashlib
import itertools
import os
import random
import sys
import threading
import time
import types
import weakref
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

import fdn
from fdn.services.models.batching import next_batch
from fdn.services.models.placement import ReplicaPlacement, traffic_shares
from fdn.services.models.requests import WeightsRequest
from fdn.testing import Cluster, virtual

FRESH_KEYS = itertools.count()  # a key that a router has seen stays on its replica


def echo_app(batches: list[list[str]] | None = None, *, token_s: float = 0.01, **options: Any) -> fdn.App:
    """An app whose model answers with its input and an id of its instance."""
    app = fdn.App()

    @app.model(options.pop("name", "echo"), **options)
    class Echo:
        def size(self, text: str) -> int:
            return len(text)

        async def run(self, texts: list[str]) -> list[tuple[str, int, str]]:
            if batches is not None:
                batches.append(texts)
            await asyncio.sleep(token_s * len(texts) * max(map(len, texts)))
            if "bad" in texts:
                raise ValueError("a bad text")
            return [(text, id(self), options.get("version", "")) for text in texts]

    return app


async def states(node: fdn.Node, name: str = "echo") -> list[str]:
    return sorted(replica.state for model in await node.models.ls(name) for replica in model.nodes)


async def model_problems(node: fdn.Node) -> list[str]:
    return [f"{it.level} {it.id}" for it in await node.problems.ls() if it.kind.startswith("model_")]


def test_a_batch_holds_the_oldest_request_and_keeps_its_limits() -> None:
    rng = random.Random(1)
    for _ in range(200):
        sizes = [rng.choice((3, 5, 20, 90, 700)) for _ in range(rng.randint(1, 60))]
        indexes = next_batch(sizes, 512, 16, 0.1)
        batch = [sizes[index] for index in indexes]
        padded = len(batch) * batch[-1]
        assert 0 in indexes
        assert batch == sorted(batch)
        assert len(batch) == 1 or (len(batch) <= 16 and padded <= 512 and padded - sum(batch) <= 0.1 * padded + 16)


@virtual
async def test_a_replica_takes_what_waits_sorted_by_length_and_one_bad_input_fails_alone() -> None:
    batches: list[list[str]] = []
    async with Cluster(1, app=echo_app(batches)) as cluster:
        node, loop = cluster[0], asyncio.get_running_loop()
        await cluster.advance(2)
        began = loop.time()
        await node.call("echo", "a")
        assert loop.time() - began == pytest.approx(0.01, abs=0.002)
        busy = asyncio.ensure_future(node.call("echo", "first"))
        await asyncio.sleep(0.01)
        texts = ["four", "x" * 90, "bad", "no", "y" * 88, 7]
        results = await asyncio.gather(*(node.call("echo", text) for text in texts), return_exceptions=True)
        await busy
        assert batches[2] == ["no", "bad", "four"]
        assert batches[-1] == ["y" * 88, "x" * 90]
        assert [type(it) if isinstance(it, Exception) else it[0] for it in results] == [
            *("four", "x" * 90, fdn.RemoteError, "no", "y" * 88, fdn.BadRequest)
        ]
        [model] = await node.models.ls()
        assert (model.replicas, model.requests, model.failed, model.batch_max) == (1, 7, 1, 3)


@pytest.mark.parametrize("name", ["score", "generate"])
@virtual
async def test_each_run_gets_the_inputs_as_they_were_sent(name: str) -> None:
    app = fdn.App()

    @app.model("score")
    class Score:
        def size(self, row: dict[str, float]) -> int:
            row["unit"] = 100
            return 1

        async def run(self, rows: list[dict[str, float]]) -> Any:
            for row in rows:
                row["cents"] /= row["unit"]
            return [row["cents"] + row["fee"] for row in rows]

    @app.model("generate")
    class Generate(Score):
        async def run(self, rows: list[dict[str, float]]) -> AsyncIterator[Any]:
            yield await super().run(rows)

    async with Cluster(1, app=app) as cluster:

        async def result(row: dict[str, float]) -> Any:
            if name == "score":
                return await cluster[0].call(name, row)
            return sum([it async for it in cluster[0].stream(name, row)])

        rows = [{"cents": 100, "fee": 0}] * 5 + [{"cents": 100}]
        results = await asyncio.gather(*map(result, rows), return_exceptions=True)
        assert [getattr(it, "remote_type", it) for it in results] == [1.0] * 5 + ["KeyError"]
        assert (await cluster[0].models.ls(name))[0].batch_max > 1


@virtual
async def test_a_square_tuple_is_accepted_only_if_it_holds_rows() -> None:
    app, counts = fdn.App(), list[int]()

    @app.model("columns")
    class Columns:
        async def run(self, numbers: list[int]) -> Any:
            return numbers, [-it for it in numbers]

    @app.model("rows")
    class Rows:
        async def run(self, numbers: list[int]) -> Any:
            counts.append(len(numbers))
            await asyncio.sleep(1)
            return tuple([it, -it] for it in numbers)

    async with Cluster(1, app=app) as cluster:

        async def pair(name: str) -> list[Any]:
            return await asyncio.gather(*(cluster[0].call(name, it) for it in (1, 2)), return_exceptions=True)

        assert ["gave 2 results for a batch of 1" in str(it) for it in await pair("columns")] == [True, True]
        first = asyncio.ensure_future(pair("rows"))
        await asyncio.sleep(0.5)
        assert [await pair("rows"), await first] == [[[1, -1], [2, -2]]] * 2
        assert counts == [2, 1, 1, 2]


@virtual
async def test_calls_avoid_a_replica_with_much_work_although_another_router_sent_it() -> None:
    async with Cluster(3, app=echo_app(replicas=3)) as cluster, cluster.client(0) as client:
        await cluster.advance(3)
        long = [asyncio.ensure_future(client.call("echo", "x" * 400)) for _ in range(2)]
        await asyncio.sleep(0.1)
        short = await asyncio.gather(*(client.call("echo", "ab") for _ in range(30)))
        assert not any(call.done() for call in long)
        assert len({it[1] for it in short}) == 1
        assert len({short[0][1], *(it[1] for it in await asyncio.gather(*long))}) == 3


@pytest.mark.long
@virtual
async def test_a_slow_replica_gets_few_calls_and_a_killed_node_fails_none() -> None:
    async with Cluster(2, app=echo_app(replicas=3, token_s=0.001)) as cluster:
        await cluster.start("slow", echo_app(replicas=3, token_s=0.02))
        caller = await cluster.start("caller")
        await cluster.advance(3)

        async def work() -> None:
            for _ in range(60):
                assert (await caller.call("echo", "0123456789", retry=3))[0] == "0123456789"

        await asyncio.gather(*(work() for _ in range(6)))
        requests = {it.node: it.requests for it in (await caller.models.ls())[0].nodes}
        assert requests["slow"] < 18, requests
        working = asyncio.gather(*(work() for _ in range(6)))
        await asyncio.sleep(0.1)
        cluster.kill("n1")
        await working


@virtual
async def test_a_hanging_run_is_a_problem_and_gets_no_further_calls() -> None:
    async with Cluster(2, app=echo_app(replicas=2), parts={"models": {"run_slow_s": 5}}) as cluster:
        await cluster.advance(2)
        with pytest.raises(fdn.DeadlineExceeded):
            await cluster[0].call("echo", "x" * 100_000)
        for _ in range(8):
            await cluster[1].call("echo", "abc")
            await asyncio.sleep(0.5)
        assert [it.rpartition("@")[0] for it in await model_problems(cluster[0])] == ["warning model_run_slow:echo"]


@pytest.mark.long
@virtual
async def test_a_busy_model_grows_while_keys_stay_and_an_idle_one_frees_its_memory() -> None:
    async with Cluster(4, app=echo_app(replicas=(0, 3), idle="20s")) as cluster:
        node = cluster[0]
        await cluster.advance(3)
        assert await states(node) == ["loaded", "unloaded", "unloaded", "unloaded"]
        homes = {key: (await node.call("echo", "a", key=key))[1] for key in "abcdefgh"}

        async def work() -> None:
            for _ in range(25):
                await node.call("echo", "0123456789")

        await asyncio.gather(*(work() for _ in range(12)))
        assert await states(node) == ["loaded", "loaded", "loaded", "unloaded"]
        assert {key: (await node.call("echo", "a", key=key))[1] for key in homes} == homes
        assert len({(await node.call("echo", "a", key=f"new-{number}"))[1] for number in range(30)}) == 3
        for _ in range(15):
            await node.call("echo", "a")
            await asyncio.sleep(2)
        assert (await states(node)).count("loaded") == 1
        await cluster.advance(25)
        assert await states(node) == ["unloaded"] * 4
        assert (await node.call("echo", "again"))[0] == "again"


@virtual
async def test_plain_methods_share_one_thread_and_an_unloaded_instance_is_collected() -> None:
    app, threads, instances = fdn.App(), set[int](), weakref.WeakSet[object]()

    @dataclasses.dataclass
    class Point:
        x: int

    @app.model("double", idle=1)
    class Double:
        def load(self) -> None:
            instances.add(self)
            threads.add(threading.get_ident())

        def run(self, points: list[Point]) -> list[int | Exception]:
            threads.add(threading.get_ident())
            if any(point.x == 13 for point in points):
                next(iter(()))
            return [2 * point.x if point.x else KeyError("zero") for point in points]

        def unload(self) -> None:
            threads.add(threading.get_ident())

    async with Cluster(1, app=app) as cluster:
        calls = (cluster[0].call("double", Point(x)) for x in (1, 0, 13, 4))
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert [getattr(it, "remote_type", it) for it in results] == [2, "KeyError", "RuntimeError", 8]
        await cluster.advance(4)
        gc.collect()
        assert not instances
        assert len(threads) == 1
        assert threading.get_ident() not in threads


@virtual
async def test_generated_tokens_stream_back_and_survive_another_inputs_failure() -> None:
    app, closed = fdn.App(), list[int]()

    @app.model("spell")
    class Spell:
        def run(self, words: list[str]) -> Iterator[list[str | None]]:
            try:
                for place in range(max(map(len, words))):
                    if any(word[place : place + 1] == "!" for word in words):
                        raise ValueError("no letter")
                    yield [word[place : place + 1] or None for word in words]
            finally:
                closed.append(len(words))

    @app.model("count")
    class Count:
        async def run(self, starts: list[int]) -> AsyncIterator[list[int]]:
            for step in range(10**9):
                await asyncio.sleep(1)
                yield [start + step for start in starts]

    async with Cluster(2, app=app) as cluster, cluster.client(0) as client:

        async def spell(word: str) -> str:
            return "".join([letter async for letter in client.stream("spell", word)])

        await cluster.advance(2)
        results = await asyncio.gather(*map(spell, ["tea", "ab!", "coffee", "", "go"] * 2), return_exceptions=True)
        assert [getattr(it, "remote_type", it) for it in results] == ["tea", "ValueError", "coffee", "", "go"] * 2
        assert max(closed) > 1
        for start in (5, 50):  # the second stream begins only if leaving the first one ended its run
            async with client.stream("count", start) as numbers:
                assert [await anext(numbers) for _ in range(8)] == list(range(start, start + 8))


def reader_app(weights: str | Path, **options: Any) -> fdn.App:
    app = fdn.App()

    @app.model("read", weights=weights, **options)
    class Read:
        def load(self, weights: Path) -> None:
            self.text = (weights if weights.is_file() else weights / "deep/w.bin").read_text()
            self.files = sorted(it.name for it in weights.rglob("*") if it.is_file())

        def run(self, inputs: list[None]) -> list[Any]:
            return [[self.text, self.files]] * len(inputs)

    return app


@virtual
async def test_hub_weights_are_downloaded_once_and_travel_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    downloads = []

    def snapshot_download(repository: str, revision: str, allow_patterns: list[str]) -> Path:
        downloads.append((repository, revision))
        (tmp_path / "hub/deep").mkdir(parents=True, exist_ok=True)
        (tmp_path / "hub/deep/w.bin").write_text("weights")
        (tmp_path / "hub/README").write_text("not wanted")
        return tmp_path / "hub"

    monkeypatch.setitem(sys.modules, "huggingface_hub", types.SimpleNamespace(snapshot_download=snapshot_download))
    app = reader_app("acme/tiny@v1", files="deep/*", replicas=4)

    async def origins(node: fdn.Node) -> list[str]:
        await asyncio.sleep(4)
        assert await states(node, "read") == ["loaded"] * len(node.reachable())
        return [it.weights for it in (await node.models.ls())[0].nodes]

    async with Cluster(3, app=app, parts={"models": {"cache_dir": str(tmp_path / "cache")}}) as cluster:
        first = await origins(cluster[0])
        assert (first.count("hub"), first.count("cache")) == (1, 1)  # the nodes of one machine share the cache
        await cluster.start("other", app, parts={"models": {"cache_dir": str(tmp_path / "other")}})
        assert (await origins(cluster[0]))[3] in ("n1", "n2", "n3")
        assert downloads == [("acme/tiny", "v1")]
        assert [it.name for it in (tmp_path / "other").rglob("*") if it.suffix == ".bin"] == ["w.bin"]
        assert not list((tmp_path / "other").rglob("README"))


@virtual
async def test_a_failed_load_is_a_problem_and_the_fallback_replies_until_it_is_fixed(tmp_path: Path) -> None:
    apps = [reader_app(tmp_path / "w.bin", fallback="small"), fdn.App()]
    apps[1].service("small")(lambda value=None: "small")
    async with Cluster(1, app=apps) as cluster:
        node = cluster[0]
        assert await node.call("read") == "small"
        await cluster.advance(3)
        assert await model_problems(node) == ["critical model_load_failed:read@n1", "warning model_fallback:read@n1"]
        assert "w.bin do not exist" in (await node.models.ls())[0].nodes[0].error
        (tmp_path / "w.bin").write_text("mended")
        await cluster.advance(65)
        assert await node.call("read") == ["mended", []]
        assert await model_problems(node) == []


@virtual
async def test_a_node_fetches_a_folder_again_after_its_copy_failed_to_load(tmp_path: Path) -> None:
    (tmp_path / "w").mkdir()
    (tmp_path / "w/other.bin").write_text("incomplete")
    app, far = reader_app(tmp_path / "w", replicas=2), reader_app(tmp_path / "w", replicas=2)
    far.models[0] = dataclasses.replace(far.models[0], weights=dataclasses.replace(far.models[0].weights, path=None))
    async with Cluster(1, app=app) as cluster:
        node = await cluster.start(
            "far", far, parts={"models": {"cache_dir": str(tmp_path / "cache"), "cached_max": 1}}
        )
        await cluster.advance(2)
        assert await states(node, "read") == ["failed", "failed"]
        (tmp_path / "w/deep").mkdir()
        (tmp_path / "w/deep/w.bin").write_text("mended")
        await cluster.advance(10)
        assert await states(node, "read") == ["loaded", "loaded"]
        assert len(list((tmp_path / "cache/read").iterdir())) == 1


async def start_without_path(cluster: Cluster, name: str, weights: Path, **options: Any) -> fdn.Node:
    """Start a node that declares `weights`, but cannot read that path."""
    app = reader_app(weights, **options)
    app.models[0] = dataclasses.replace(app.models[0], weights=dataclasses.replace(app.models[0].weights, path=None))
    return await cluster.start(name, app, parts={"models": {"cache_dir": str(weights.parent / name)}})


async def texts_served(cluster: Cluster, replicas: int) -> set[str]:
    """Wait for the replicas, and return the weights with which they answer."""
    await cluster.advance(5)
    assert (await states(cluster[0], "read")).count("loaded") == replicas
    return {(await cluster[0].call("read", key=str(next(FRESH_KEYS))))[0] for _ in range(12 * replicas)}


@pytest.mark.parametrize("replicas", [1, 3])
@virtual
async def test_a_cached_copy_gives_way_to_the_declared_path(tmp_path: Path, replicas: int) -> None:
    weights = tmp_path / "w.bin"
    weights.write_text("old")
    async with Cluster(1, app=reader_app(weights, replicas=2)) as cluster:
        await start_without_path(cluster, "far", weights, replicas=2)
        assert await texts_served(cluster, 2) == {"old"}
    weights.write_text("newer")
    async with Cluster(1) as cluster:
        for name in ("far", "farther"):
            await start_without_path(cluster, name, weights, replicas=replicas)
            await cluster.advance(1)
        assert await texts_served(cluster, min(replicas, 2)) == {"old"}
        await cluster.start("holder", reader_app(weights, replicas=replicas))
        assert await texts_served(cluster, replicas) == {"newer"}


@virtual
async def test_a_copy_is_replaced_when_its_source_loads_other_weights_and_only_then(tmp_path: Path) -> None:
    weights = tmp_path / "w.bin"
    weights.write_text("old")
    async with Cluster(1) as cluster:
        await cluster.start("holder0", reader_app(weights, replicas=2))
        far = await start_without_path(cluster, "far", weights, replicas=2)
        assert await texts_served(cluster, 2) == {"old"}
        for number, (text, loads) in enumerate([("old", 1), ("newer", 2)]):
            await cluster.stop(f"holder{number}")
            weights.write_text(text)
            await cluster.start(f"holder{number + 1}", reader_app(weights, replicas=2))
            assert await texts_served(cluster, 2) == {text}
            assert (await far.models.ls())[0].nodes[0].loads == loads


@virtual
async def test_a_version_keeps_its_weights_when_a_link_moves_and_refuses_others(tmp_path) -> None:
    link = tmp_path / "current"
    for name in ("r1", "r2"):
        (tmp_path / name).write_text(name)
    link.symlink_to("r1")
    async with Cluster(1, app=reader_app(link, version="1", idle="1s")) as cluster:

        async def reloaded() -> str:
            await cluster.advance(4)
            assert await states(cluster[0], "read") == ["unloaded"]
            return str((await cluster[0].call("read"))[0])

        assert (await cluster[0].call("read"))[0] == "r1"
        link.unlink()
        link.symlink_to("r2")
        os.utime(tmp_path / "r1", (1, 1))
        assert await reloaded() == "r1"
        await start_without_path(cluster, "far", link, version="1", replicas=2)
        await cluster.advance(2)
        assert [it.read_text() for it in (tmp_path / "far").rglob("current")] == ["r1"]
        await cluster.stop("far")
        await cluster.advance(4)
        for change in (lambda: (tmp_path / "r1").write_text("r3"), (tmp_path / "r1").unlink):
            change()
            await cluster.advance(10)
            with pytest.raises(fdn.Unreachable, match="current has changed"):
                await cluster[0].call("read")
        link.unlink()
        link.write_text("r1")
        await cluster.advance(60)
        assert (await cluster[0].call("read"))[0] == "r1"


@pytest.mark.parametrize("is_together", [False, True])
@virtual
async def test_two_nodes_never_keep_other_weights_under_one_version(tmp_path: Path, is_together: bool) -> None:
    for name in ("old", "newer"):
        (tmp_path / name).write_text(name)
    (tmp_path / "same").write_text("old")
    async with Cluster(1) as cluster:
        for name in ("old", "newer"):
            await cluster.start(name, reader_app(tmp_path / name, version="1", replicas=3))
            await cluster.advance(0 if is_together else 3)
        [text] = await texts_served(cluster, 1)
        [error] = [it.error for it in (await cluster[0].models.ls())[0].nodes if it.error]
        assert "version=" in error
        if not is_together:
            await cluster.start("same", reader_app(tmp_path / "same", version="1", replicas=3))
            assert await texts_served(cluster, 2) == {text} == {"old"}


@virtual
async def test_a_node_passes_on_no_other_weights_than_its_version_has_loaded(tmp_path: Path) -> None:
    weights = tmp_path / "w.bin"
    weights.write_text("old")
    async with Cluster(1, app=reader_app(weights, version="1", replicas=2)) as cluster:
        assert (await cluster[0].call("read"))[0] == "old"
        weights.write_text("newer")
        await start_without_path(cluster, "far", weights, version="1", replicas=2)
        await cluster.advance(5)
        assert sorted(await states(cluster[0], "read")) == ["failed", "loaded"]


@virtual
async def test_weights_that_are_written_again_still_reach_a_new_node(tmp_path: Path) -> None:
    weights = tmp_path / "w.bin"
    weights.write_text("weights")
    async with Cluster(1, app=reader_app(weights, replicas=2)) as cluster:
        for number in (1, 2):
            os.utime(weights, (number, number))
            await start_without_path(cluster, f"far{number}", weights, replicas=2)
            assert await texts_served(cluster, 2) == {"weights"}
            await cluster.stop(f"far{number}")


@virtual
async def test_a_damaged_copy_is_neither_loaded_nor_passed_on(tmp_path: Path) -> None:
    (tmp_path / "w.bin").write_text("weights")
    app, far = reader_app(tmp_path / "w.bin", idle="5s"), reader_app(tmp_path / "w.bin", idle="5s")
    far.models[0] = dataclasses.replace(far.models[0], weights=dataclasses.replace(far.models[0].weights, path=None))
    async with Cluster(1, app=app) as cluster:
        node = await cluster.start("far", far, parts={"models": {"cache_dir": str(tmp_path / "cache")}})
        await cluster.advance(2)
        weights = (await node._parts.load("models"))._hosted["read", ""].weights
        wanted = WeightsRequest("read", "", weights._identity, False)
        copy = await weights.fetch(False)
        copy.write_text("weighty")
        assert (await weights.fetch(False)).read_text() == "weights"
        assert (await weights.offer(wanted)).files
        copy.write_text("damaged weights")
        assert not (await weights.offer(wanted)).files


@pytest.mark.parametrize("is_online", [True, False])
@pytest.mark.parametrize("name", [hashlib.sha256(b"weights").hexdigest(), hashlib.sha1(b"blob 7\0weights").hexdigest()])
@virtual
async def test_a_damaged_file_of_the_hubs_cache_is_never_loaded(tmp_path, monkeypatch, name, is_online) -> None:
    (tmp_path / "hub/deep").mkdir(parents=True)
    (tmp_path / "hub/deep/w.bin").symlink_to(tmp_path / name)
    (tmp_path / name).write_text("weighty")

    def snapshot_download(repository: str, force_download: bool = False, **options: Any) -> Path:
        if force_download and is_online:
            (tmp_path / name).write_text("weights")
        return tmp_path / "hub"

    monkeypatch.setitem(sys.modules, "huggingface_hub", types.SimpleNamespace(snapshot_download=snapshot_download))
    async with Cluster(1, app=reader_app("hf:acme/tiny", idle="5s")) as cluster:
        if not is_online:
            with pytest.raises(fdn.Unreachable, match="does not match its hash"):
                await cluster[0].call("read")
            return
        assert (await cluster[0].call("read"))[0] == "weights"
        await cluster.advance(10)
        (tmp_path / name).write_text("weighty")
        assert (await cluster[0].call("read"))[0] == "weights"


@virtual
async def test_linked_weights_travel_and_load_from_the_cache_without_their_source(tmp_path: Path) -> None:
    (tmp_path / "w").mkdir()
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere/w.bin").write_text("weights")
    for link, target in (("w/deep", "elsewhere"), ("elsewhere/back", "w"), ("w/up", "")):
        (tmp_path / link).symlink_to(tmp_path / target)
    app, far = reader_app(tmp_path / "w", replicas=2), reader_app(tmp_path / "w", replicas=2)
    far.models[0] = dataclasses.replace(far.models[0], weights=dataclasses.replace(far.models[0].weights, path=None))
    parts = {"models": {"cache_dir": str(tmp_path / "cache")}}
    async with Cluster(1, app=app) as cluster:
        await cluster.start("far", far, parts=parts)
        await cluster.advance(4)
    async with Cluster(1, app=far, parts=parts) as cluster:
        assert await cluster[0].call("read") == ["weights", ["w.bin"]]
    next((tmp_path / "cache").rglob("w.bin")).write_text("weighty")
    async with Cluster(1, app=far, parts=parts) as cluster:
        with pytest.raises(fdn.Unreachable, match="no other node has them"):
            await cluster[0].call("read")


@virtual
async def test_a_cache_that_cannot_be_written_is_a_problem_from_the_start(tmp_path, monkeypatch) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    async with Cluster(1, app=reader_app(tmp_path / "absent"), parts={"alerts": {"command": "./absent -v"}}) as cluster:
        await cluster.advance(1)
        found = {it.subject for it in await cluster[0].problems.ls() if it.kind == "setting_unusable"}
        assert found == {"models.cache_dir@n1", "alerts.command@n1"}


class Frame(list):
    columns = ("label",)


@pytest.mark.parametrize(
    "result",
    [collections.UserDict(label=["a"]), Frame(["label"]), collections.namedtuple("Out", "label")(["a"]), {"a"}],
)
@virtual
async def test_a_result_that_iterates_over_columns_is_refused(result: Any) -> None:
    app = fdn.App()

    @app.model("classify")
    class Classify:
        async def run(self, texts: list[str]) -> Any:
            return result

    async with Cluster(1, app=app) as cluster:
        with pytest.raises(fdn.Error, match="`run` gave a"):
            await cluster[0].call("classify", "a")


@virtual
async def test_an_isolated_model_ends_a_hanging_run_and_only_the_guilty_input_fails() -> None:
    app = fdn.App()

    @app.model("pid", isolated=True, timeout="1s", padding=1)
    class Pid:
        def load(self) -> "Pid":
            self.lock = threading.Lock()
            return self

        def size(self, text: str) -> int:
            return 6 // len(text)

        def run(self, texts: list[str]) -> list[int]:
            time.sleep(600 * ("hang" in texts))
            if "die" in texts:
                os._exit(3)
            with self.lock:
                return [os.getpid()] * len(texts)

    @app.model("letters", isolated=True)
    class Letters:
        async def run(self, texts: list[str]) -> AsyncIterator[list[str]]:
            for letter in texts[0]:
                yield [letter] * len(texts)

    async with Cluster(1, app=app) as cluster:
        calls = (cluster[0].call("pid", text, timeout=300) for text in ("", "hang", "good"))
        empty, hung, good = await asyncio.gather(*calls, return_exceptions=True)
        assert ("ZeroDivisionError" in str(empty), type(hung), type(good)) == (True, fdn.WorkerTimeout, int)
        with pytest.raises(fdn.WorkerDied):
            await cluster[0].call("pid", "die", timeout=300)
        assert await cluster[0].call("pid", "good", timeout=300) not in (good, os.getpid())
        assert [it async for it in cluster[0].stream("letters", "abc", timeout=300)] == ["a", "b", "c"]


@virtual
async def test_models_that_fall_back_on_each_other_end_with_the_error() -> None:
    async with Cluster(1, app=[echo_app(fallback="other"), echo_app(name="other", fallback="echo")]) as cluster:
        with pytest.raises(fdn.RemoteError, match="a bad text"):
            await cluster[0].call("echo", "bad")


@virtual
async def test_a_new_version_gets_its_share_and_a_key_keeps_its_version() -> None:
    share = ["20%"]
    async with Cluster(2, app=echo_app(version="1", token_s=0)) as cluster:
        node = await cluster.start("new", echo_app(version="2", share=lambda node: share[0], token_s=0))
        await cluster.advance(3)

        async def versions(count: int, **options: Any) -> collections.Counter[str]:
            return collections.Counter([(await node.call("echo", "a", **options))[2] for _ in range(count)])

        assert 55 < (await versions(400))["2"] < 105
        assert [len(await versions(6, key=key)) for key in "abcdef"] == [1] * 6
        share[0] = "0"
        await cluster.advance(2)
        assert [(it.version, it.share) for it in await node.models.ls("echo")] == [("1", 1), ("2", 0)]
        assert await versions(20) == {"1": 20}
        assert await versions(3, headers={"echo.version": "2"}) == {"2": 3}
        with pytest.raises(fdn.NotFound, match="its versions are '1', '2'"):
            await versions(1, headers={"echo.version": "3"})


@virtual
async def test_a_ready_version_takes_the_calls_of_a_version_that_loads_slowly() -> None:
    canary = fdn.App()

    @canary.model("echo", version="2", share="50%", idle="5s")
    class Slow:
        async def load(self) -> None:
            await asyncio.sleep(12)

        async def run(self, texts: list[str]) -> list[Any]:
            return [(text, 0, "2") for text in texts]

    async with Cluster(1, app=echo_app(version="1", token_s=0, replicas=1)) as cluster:

        async def versions(**options: Any) -> set[str]:
            return {(await cluster[0].call("echo", "a", **options))[2] for _ in range(12)}

        await cluster.advance(1)
        for name in ("new", "spare"):
            await cluster.start(name, canary)
        assert await versions() == {"1"}
        assert [await versions(key=key) for key in "abcd"] == [{"1"}] * 4
        assert await states(cluster[0]) == ["loaded", "loading", "unloaded"]
        assert await versions(headers={"echo.version": "2"}, timeout=20) == {"2"}
        assert await versions() == {"1", "2"}
        keys = [key for key in "abcdefgh" if await versions(key=key) == {"2"}]
        await cluster.advance(8)
        assert await states(cluster[0]) == ["loaded", "unloaded", "unloaded"]
        assert await versions() == {"1"}
        assert await versions(key=keys[0], timeout=60) == {"2"}


@virtual
async def test_calls_wait_for_a_restart_and_never_reach_a_version_without_a_share() -> None:
    async with Cluster(1, app=echo_app(version="2", share=0)) as cluster:
        node = cluster[0]
        await cluster.start("main", echo_app(version="1"))
        await cluster.advance(2)
        await cluster.stop("main")
        call = asyncio.ensure_future(node.call("echo", "a", timeout=20))
        await asyncio.sleep(5)
        await cluster.start("again", echo_app(version="1"))
        assert (await call)[2] == "1"
        assert await model_problems(node) == []
        await cluster.stop("again")
        with pytest.raises(fdn.Unreachable, match="share of 0"):
            await node.call("echo", "a")
        assert (await node.call("echo", "a", headers={"echo.version": "2"}))[2] == "2"
        assert [it.share for it in await node.models.ls()] == [0]


@virtual
async def test_the_fallback_answers_for_versions_without_a_share() -> None:
    app = echo_app(version="2", share=0, fallback="rules")
    app.service("rules")(lambda text: "rules")
    async with Cluster(1, app=app) as cluster:
        assert await cluster[0].call("echo", "a") == "rules"
        assert await model_problems(cluster[0]) == ["warning model_fallback:echo@n1"]


@virtual
async def test_a_live_share_that_is_not_read_yet_does_not_count_as_0() -> None:
    placed = [ReplicaPlacement("", "", "loaded", share=share) for share in (0.0, 1.0)]
    assert traffic_shares({"1": placed, "2": placed[:1]}) == {"1": 1, "2": 0}
    async with Cluster(1, app=echo_app(version="1", share=lambda node: 1)) as cluster:
        await cluster[0].call("echo", "a")
        assert await model_problems(cluster[0]) == []


@virtual
async def test_a_vote_ends_at_its_quorum_or_names_each_reply() -> None:
    apps = [echo_app(name="a"), echo_app(name="b"), echo_app(name="slow", token_s=60)]
    apps[0].vote("first", ["a", "b", "slow"], by=lambda answer: answer[0])
    apps[0].vote("whole", ["a", "b", "absent"])
    async with Cluster(1, app=apps) as cluster:
        vote = await cluster[0].call("first", "yes")
        assert (vote["answer"][0], vote["votes"], sorted(vote["answers"])) == ("yes", 2, ["a", "b"])
        with pytest.raises(fdn.Conflict, match=r"no answer got 2 of 3 votes .*absent failed: no node offers"):
            await cluster[0].call("whole", "yes")


@virtual
async def test_a_full_replica_refuses_and_a_client_cannot_bypass_the_router() -> None:
    async with (
        Cluster(1, app=echo_app(), parts={"models": {"requests_max": 3}}) as cluster,
        cluster.client(0) as client,
    ):
        results = await asyncio.gather(*(client.call("echo", "abc") for _ in range(5)), return_exceptions=True)
        assert [isinstance(it, fdn.Overloaded) for it in results] == [False] * 3 + [True] * 2
        with pytest.raises(fdn.Denied, match="only members"):
            await client.call("fdn.replica.run@n1", {"model": "echo", "version": "", "value": "a"})
        with pytest.raises(fdn.NotFound, match="the models are echo"):
            await client.models.ls("ecco")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"batch_tokens": 0}, "batch_tokens=0"),
        ({"replicas": (3, 2)}, "fewest, most"),
        ({"replicas": 0}, "at least 1"),
        ({"version": "2", "share": 10}, "percentage"),
        ({"share": 0.1}, "without version="),
        ({"fallback": "echo"}, "its own fallback"),
        ({"weights": "./weights"}, r"def load\(self, weights: Path\)"),
        ({"idle": "soon"}, "idle"),
    ],
)
def test_a_declaration_that_cannot_work_is_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(fdn.ConfigError, match=message):
        echo_app(**options)
