"""Streams and partitions after a restore of disk snapshots from different moments. Only n3's snapshot is late."""

import json
from pathlib import Path

import msgspec
import pytest

import fdn
from fdn.testing import Cluster, virtual

NAMES = ("n1", "n2", "n3")
app = fdn.App("shop")


class Basket(msgspec.Struct):
    items: list[str] = []


@app.actor("cart")
class Cart:
    state: Basket

    async def add(self, item: str) -> list[str]:
        self.state.items.append(item)
        return self.state.items


@app.task(name="mail")
async def mail(text: str) -> str:
    return text


async def pack() -> None:
    pass


@app.workflow(name="order")
async def order(flow: fdn.Flow) -> None:
    await flow.step(pack)


async def snapshots(cluster, *names):
    """Return the nodes' files. A snapshot of a disk keeps the change time of `.origin`, so no store can notice it."""
    await cluster.advance(3)
    return {name: {path: path.read_bytes() for path in files_of(cluster[name])} for name in names}


def files_of(node):
    return [it for it in Path(node.settings.data_dir).rglob("*") if it.is_file() and it.suffix != ".origin"]


async def start(cluster, *names):
    for name in names:
        await cluster.start(name, join=[f"memory://{it}" for it in NAMES])
    await cluster.advance(10)


async def kill(cluster, *names):
    for name in names:
        cluster.kill(name)
    await cluster.advance(1)


async def restore(cluster, early):
    """Stop the state nodes, put the early snapshots back, and start only their nodes."""
    await cluster.advance(3)
    await kill(cluster, *(it.name for it in cluster.nodes if not it.settings.stateless))
    for name, files in early.items():
        for path in files_of(cluster[name]):
            path.unlink()
        for path, content in files.items():
            path.write_bytes(content)
    await start(cluster, *early)


async def fail_over(cluster, part, times):
    catalog = cluster["n1"]._parts.get(part).catalog
    for _ in range(times):
        for row in list(catalog.records.values()):
            catalog.propose(row.next_version(epoch=row.epoch + 1, leader="", boot=0))
        await cluster.advance(2)


async def publish(node, *values):
    for value in values:
        with fdn.deadline(30):
            await node.publish("s", value, id=value)


async def payloads(node):
    with fdn.deadline(30):
        return [event.payload async for event in node.replay("s")]


def incidents(cluster, part):
    """Return the lines of all incident files, without their first lines."""
    files = [file for name in NAMES for file in cluster[name]._parts.get(part)._disk.incidents]
    return [json.loads(line) for file in files for line in file.read_text().splitlines()[1:]]


async def assert_equal_copies(cluster, part):
    contents = []
    for name in NAMES:
        logs = cluster[name]._parts.get(part)
        run, store = logs._disk.run, logs._disk.store
        rows = sorted(logs.catalog.records.items())
        content = [(row, await run(store.load, row.uid)) for _, row in rows]
        if part == "partitions":
            content = [(row, await run(store.page, row.uid, "")) for _, row in rows]
        contents.append(content)
    assert contents[0] == contents[1] == contents[2]


@pytest.mark.long
@pytest.mark.parametrize(
    ("lost", "later"), [(4, 0), (0, 0), (1, 0), (20, 0), ("created", 0), ("created anew", 0), ("deleted", 0), (1, 20)]
)
@virtual
async def test_a_late_snapshot_never_wins_over_the_events_after_the_restore(lost, later):
    async with Cluster(3, expect=3) as cluster:
        kept = [] if lost == "created" else ["first"]
        await cluster[0].streams.create("other", "other")
        if kept:
            await cluster[0].streams.create("s", "s")
        await publish(cluster[0], *kept)
        early = await snapshots(cluster, "n1", "n2")
        if lost in ("created anew", "deleted"):
            await cluster[0].streams.delete("s")
        if lost in ("created", "created anew"):
            await cluster[0].streams.create("s", "s")
        late = [] if lost == "deleted" else ["late 1", "late 2"]
        await fail_over(cluster, "streaming", lost if isinstance(lost, int) else 4 * bool(late))
        await publish(cluster[0], *late)
        await restore(cluster, early)
        await cluster[0].streams.create("s", "s")
        await publish(cluster[0], "next 1", "next 2")
        await fail_over(cluster, "streaming", later)
        await start(cluster, "n3")
        await publish(cluster["n3"], "last")
        await cluster.advance(3)
        assert await payloads(cluster["n3"]) == [*kept, "next 1", "next 2", "last"]
        await assert_equal_copies(cluster, "streaming")
        await kill(cluster, "n3")
        await start(cluster, "n3")
        late = [*kept, *late] if lost == 20 else late  # the rows do not show where the histories have parted
        assert [it["id"] for it in incidents(cluster, "streaming")] == late
        problems = cluster["n3"]._parts.get("streaming").problems()
        assert [(it.kind, f"{len(late)} events" in it.reason) for it in problems] == [("stream_diverged", True)] * bool(
            late
        )


@pytest.mark.long
@pytest.mark.parametrize(("lost", "log_bytes"), [(3, 2**20), (0, 2**20), (1, 1)])
@virtual
async def test_a_partition_names_the_work_that_it_discards(lost, log_bytes):
    async def work(node, name):
        await (await node.submit(mail, "secret", id=name)).result()
        await (await node.submit(order, id=name)).result()
        await node.actor(Cart, name).add("secret")

    async with Cluster(3, expect=3, app=app, parts={"partitions": {"log_bytes": log_bytes}}) as cluster:
        await work(cluster[0], "first")
        await cluster.advance(12)  # the first actor changes its record once more
        early = await snapshots(cluster, "n1", "n2")
        await fail_over(cluster, "partitions", lost)
        await work(cluster[0], "late")
        await restore(cluster, early)
        await work(cluster[0], "next")
        await start(cluster, "n3")
        assert await cluster["n3"].actor(Cart, "next").add("more") == ["secret", "more"]
        await cluster.advance(20)
        await assert_equal_copies(cluster, "partitions")
        named = {(it["lost"], it["name"], it["id"]) for it in incidents(cluster, "partitions") if "lost" in it}
        assert named >= {("task", "mail", "late"), ("workflow", "order", "late"), ("actor", "cart", "late")}
        assert {it[2] for it in named} == ({"late"} if log_bytes > 1 else {"first", "late"})
        reasons = " ".join(it.reason for it in cluster["n3"]._parts.get("partitions").problems())
        assert "workflow" in reasons
        assert "secret" not in reasons
        assert list(cluster["n1"]._parts.get("partitions").problems()) == []
        await kill(cluster, "n3")
        await cluster.advance(5)
        (problem,) = cluster["n1"]._parts.get("partitions").problems()
        assert problem.sentence.endswith("have 2 of 3 copies in working order")


@pytest.mark.long
@virtual
async def test_a_latecomer_and_one_intact_copy_go_on():
    async with Cluster(5, expect=5, consensus=fdn.settings.ConsensusSettings(voters_target=5)) as cluster:
        *holders, late = (await cluster[0].streams.create("s", "s")).holders
        others = [it.name for it in cluster.nodes if it.name != late]
        early = await snapshots(cluster, *others)
        await fail_over(cluster, "streaming", 4)
        await publish(cluster[0], "late 1", "late 2")
        await restore(cluster, early)
        await publish(cluster[holders[0]], "next")
        await kill(cluster, (await cluster[holders[0]].streams.info("s")).leader)
        await start(cluster, late)
        assert await payloads(cluster[late]) == ["next"]


@virtual
async def test_a_stream_that_has_waited_for_the_latecomer_keeps_its_events_and_its_new_settings():
    async with Cluster(2, expect=3, parts={"streaming": {"stores": False}}) as cluster:
        await cluster.start("n3", parts={"streaming": {"stores": True}})
        await cluster.advance(3)
        await cluster[0].streams.create("s", "s", copies=1)
        early = await snapshots(cluster, "n1", "n2")
        await fail_over(cluster, "streaming", 2)
        await publish(cluster[0], "late")
        await restore(cluster, early)
        await cluster[0].streams.update("s", events_max=77)
        await start(cluster, "n3")
        assert await payloads(cluster[0]) == ["late"]
        assert (await cluster["n3"].streams.info("s")).events_max == 77
        assert incidents(cluster, "streaming") == []


@virtual
async def test_a_worker_that_has_outlived_the_restore_follows_the_new_history():
    async with Cluster(3, expect=3) as cluster:
        await cluster[0].streams.create("s", "s")
        worker = await cluster.start("w", stateless=True, expect=0)
        early = await snapshots(cluster, *NAMES)
        await fail_over(cluster, "streaming", 6)
        await restore(cluster, early)
        await fail_over(cluster, "streaming", 1)
        await publish(worker, "next")
        assert (await worker.streams.info("s")).epoch == (await cluster[0].streams.info("s")).epoch
