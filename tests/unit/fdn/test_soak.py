"""`fdn soak` in virtual time: it passes a sound cluster, finds each planted fault, and removes only its own names."""

import asyncio
import collections
import contextlib
import itertools
import types

import pytest

import fdn
from fdn.cli import bench
from fdn.cli.root import run as run_command
from fdn.settings.config_file import load
from fdn.soak.app import SoakHandlers
from fdn.soak.availability import SoakFigures, percentile
from fdn.soak.promise_ledger import PromiseLedger
from fdn.soak.run import KEEP, RunPlan, SoakRun, SoakTarget, remove_names
from fdn.soak.running_cluster import close_alerts
from fdn.soak.settings import as_toml, split_settings
from fdn.soak.traffic import RATES, TIMEOUT_S
from fdn.testing import Cluster, virtual

PREFIX = "soak-00000001"


class VirtualTarget(SoakTarget):
    def __init__(self, cluster, fault, is_member):
        self.cluster = cluster
        self.fault = fault
        self.is_member = is_member

    def client(self):
        return self.cluster.client(timeout=TIMEOUT_S)

    @contextlib.asynccontextmanager
    async def serving(self, plan):
        handlers = SoakHandlers(plan.prefix, PromiseLedger(plan.folder), plan.kinds, KEEP)
        if self.is_member:
            await self.cluster.start("worker", handlers.app(), stateless=True)
            yield {}
            await self.cluster.stop("worker")
        else:
            async with self.client() as client:
                await handlers.serve(client)
                yield {"workflow": "a client serves"}

    async def inject_faults(self, stop):
        await asyncio.sleep(3)
        await self.fault()
        return []


def soak(cluster, folder, fault, kinds=tuple(RATES), is_member=True, duration_s=6, grace_s=30):
    rate = 2 * len(kinds)
    plan = RunPlan(folder=folder, duration_s=duration_s, rate=rate, grace_s=grace_s, kinds=kinds, prefix=PREFIX)
    return SoakRun(plan, VirtualTarget(cluster, fault, is_member), print, lambda *_: None)


async def names_in(node):
    keys = [it.key for it in await node.kv.list("soak")]
    return keys + [it.name for it in (*await node.streams.list(), *await node.tasks.counts())]


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("is_member", [True, False])
@virtual
async def test_a_soak_passes_through_a_kill_and_removes_only_its_names(tmp_path, is_member):
    async with Cluster(3) as cluster:

        async def kill():
            cluster.kill(0)

        await cluster[1].kv.put(f"{PREFIX}x", b"mine")
        await cluster[1].streams.create("soak", "soak.>")
        before = await names_in(cluster[1])
        report = await soak(cluster, tmp_path, kill, is_member=is_member).run()
        assert report["passed"], report
        assert {it["kind"] for it in report["kinds"]} == RATES.keys() - report["skipped"].keys()
        assert await names_in(cluster[1]) == before


@virtual
async def test_an_interrupted_soak_checks_its_work_and_removes_its_names(tmp_path):
    async with Cluster(1) as cluster:

        async def interrupt():
            run.interrupt()

        run = soak(cluster, tmp_path, interrupt, duration_s=3600)
        report = await run.run()
        assert (report["passed"], report["duration_s"]) == (True, 3)
        assert await names_in(cluster[0]) == []


@pytest.mark.parametrize(
    ("kind", "found"),
    [(it, "lost") for it in ("key", "event", "task", "workflow")] + [("lock", "doubled"), ("barrier", "doubled")],
)
@virtual
async def test_a_soak_finds_a_planted_fault(tmp_path, monkeypatch, kind, found):
    tokens = itertools.count(10**9)

    def open_lock(*_, **__):
        return contextlib.nullcontext(types.SimpleNamespace(token=next(tokens)))

    def open_barrier(*_, **__):
        return types.SimpleNamespace(wait=lambda: asyncio.sleep(0, 1))

    async with Cluster(1) as cluster:

        async def plant():
            await asyncio.sleep(0.1)
            if kind == "key":
                await cluster[0].kv.delete(PREFIX, prefix=True)
            elif kind == "event":
                monkeypatch.setattr(fdn.Client, "publish", lambda *_, **__: asyncio.sleep(0))
            elif kind in ("task", "workflow"):
                await cluster[0].tasks.cancel_all()
            else:
                monkeypatch.setattr(fdn.Client, kind, open_lock if kind == "lock" else open_barrier)

        report = await soak(cluster, tmp_path, plant, (kind,)).run()
        assert not report["passed"]
        assert {it["fault"] for it in report["examples"]} == {found}


@virtual
async def test_a_cluster_that_stays_down_ends_the_soak_with_unfinished_work(tmp_path, capsys):
    async with Cluster(1) as cluster:

        async def kill():
            cluster.kill(0)

        report = await soak(cluster, tmp_path, kill, ("key",), grace_s=1).run()
        assert (report["passed"], report["removed"], report["lost"]) == (False, False, 0)
        assert report["unfinished"] == report["operations"] > 0
        assert len(report["outages"]) == 1
        assert 0.4 < report["availability"] < 0.7  # the node has lived for half of the run
        assert f"fdn soak --remove {PREFIX}" in capsys.readouterr().out


@virtual
async def test_a_removal_reports_whether_it_has_found_a_name(caplog):
    async with Cluster(1) as cluster, cluster.client() as client:
        await client.kv.put(f"{PREFIX}/key/1", b"1")
        assert [await remove_names(client, PREFIX, RATES) for _ in range(2)] == [True, False]
        assert "no task is named" not in caplog.text


@virtual
async def test_the_shortest_soak_sends_each_kind(tmp_path):
    async with Cluster(1) as cluster:
        report = await soak(cluster, tmp_path, lambda: asyncio.sleep(0), duration_s=1).run()
        assert {it["kind"] for it in report["kinds"]} == RATES.keys()


@virtual
async def test_a_denied_soak_names_the_rule_for_all_its_requests(tmp_path):
    def deny(*_, **__):
        raise fdn.Denied("'shop' may not hold the lock")

    async with Cluster(1) as cluster:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(fdn.Client, "lock", deny)
            with pytest.raises(fdn.Denied, match="allow NAME all '>'"):
                await soak(cluster, tmp_path, None, ("lock",)).run()


@pytest.mark.parametrize("worker", [PREFIX, "named-by-its-key"])
@virtual
async def test_the_removal_of_a_killed_run_ends_only_its_problems(tmp_path, worker):
    async with Cluster(1) as cluster, cluster.client() as client:
        app = SoakHandlers(PREFIX, PromiseLedger(tmp_path), ("call",), KEEP).app()
        await cluster.start(worker, app, stateless=True, tags=[PREFIX])
        await cluster.start("mine", stateless=True)
        assert not (await client.problems.ls()).problems
        cluster.kill(worker)
        cluster.kill("mine")
        await cluster.advance(0.2)
        await close_alerts(client, PREFIX)
        await cluster.advance(30)
        assert [it.id for it in (await client.problems.ls()).problems] == ["node_gone:mine"]


@pytest.mark.parametrize(
    ("promised", "effects", "faults"),
    [
        ("*", [7, 7], []),
        ("*", [7, 8], ["doubled"]),
        ("*", [], ["lost"]),
        (4, [5], ["doubled"]),
        ("unfinished:Denied", [7], ["unfinished"]),
    ],
)
def test_a_promise_needs_exactly_one_effect(tmp_path, promised, effects, faults):
    ledger = PromiseLedger(tmp_path)
    ledger.promise("event/1", promised)
    ledger.effect("event/2", 7)
    for value in effects:
        ledger.effect("event/1", value)
    assert [it["fault"] for it in ledger.check()["examples"]] == faults


def test_overlapping_slow_requests_form_one_outage():
    figures = SoakFigures()
    for kind, began_at, ended_at in [("call", 2, 4), ("call", 5, 7), ("key", 1, 8), ("call", 9, 9.5), ("key", 10, 12)]:
        figures.record_end(kind, began_at, ended_at, has_failed=False)
    assert figures.summary(0)["outages"] == [
        {"at_s": 1, "duration_s": 7, "requests": {"call": 2, "key": 1}},
        {"at_s": 10, "duration_s": 2, "requests": {"key": 1}},
    ]
    assert [percentile(collections.Counter(range(1, 101)), it) for it in (0.5, 0.99, 1)] == [50, 99, 100]


def test_local_nodes_get_the_users_tuning_and_nothing_that_reaches_outside(tmp_path):
    tuning = {"preset": "wan", "calls.timeout_s": 2.5, "services.*.retries": 2, "tags": ("zone=é",), "strict": True}
    outward = {
        "join": ("127.0.0.1:9",),
        "discovery.sources": ("dns://nodes.invalid:7400",),
        "federation.east.gateways": ("127.0.0.1:9",),
        "alerts.webhook": "http://hook.invalid/",
        "alerts.command": "page",
        "backup.dir": "/backups",
        "data_dir": "/data",
        "http": "127.0.0.1:9",
        "insecure": True,
    }
    kept, ignored = split_settings(load(tuning | outward, files=()))
    assert ignored.keys() == outward.keys()
    (file := tmp_path / "fdn.toml").write_text(as_toml(kept), encoding="utf-8")
    assert split_settings(load(files=[file])) == (tuning, {})


@pytest.mark.parametrize(
    "words",
    ["--rate 0", "--rate nan", "--duration inf", "--skip lok", "--nodes 5", "--remove soak", "--availability 0.99"],
)
def test_a_wrong_option_is_named_before_any_traffic(words, capsys):
    assert run_command(["soak", *words.split()]) == 2
    assert words.split()[0] in capsys.readouterr().err


def test_a_benchmark_names_the_settings_that_it_ignores(monkeypatch, capsys):
    monkeypatch.setenv("FDN_PRESET", "wan")
    monkeypatch.setattr(bench.command.commands["call"], "callback", lambda **_: 10)
    assert run_command(["bench", "call"]) == 10
    assert "FDN_PRESET" in capsys.readouterr().err
