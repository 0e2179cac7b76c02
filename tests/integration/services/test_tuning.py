"""Self-tuning in virtual time, and its decisions as values."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

import fdn
from fdn.services.tuning.decisions import ClusterActivity, WorkRate, compare_measurements, may_switch_in_s, next_move
from fdn.services.tuning.requests import KnownLoad, TuningAttempt, TuningState, TuningStatus
from fdn.testing import Cluster, virtual

PARTS = {"tuning": {"enabled": True}}
app = fdn.App()


@app.service("slow")
async def slow() -> None:
    await asyncio.sleep(4)


@app.service("chosen", concurrency=64)
async def chosen() -> None:
    await asyncio.sleep(4)


def samples(*rates: float, failed: int = 0, other: float = 50) -> list[ClusterActivity]:
    return [
        ClusterActivity({"a": WorkRate(rate, int(rate), failed), "b": WorkRate(other, int(other))}) for rate in rates
    ]


@pytest.mark.parametrize(
    ("after", "gain", "evidence"),
    [
        (samples(150, 160, 140, 150, 155), 0.5, "a: 150 a second, against 100"),
        (samples(105, 106, 107, 108, 109), 0, "no clear gain"),
        (samples(150, 90, 160, 80, 150), 0, "no clear gain: a: 150"),
        (samples(150, 160, 140, 150, 155, other=40), 0, "worse: b"),
        (samples(150, 160, 140, 150, 155, failed=5), 0, "worse: 3.3% of the a failed"),
    ],
)
def test_only_a_clear_gain_without_any_loss_counts(after, gain, evidence) -> None:
    verdict = compare_measurements(samples(100, 98, 102, 100, 101), after, 0.1)
    assert verdict.gain == pytest.approx(gain)
    assert verdict.evidence.startswith(evidence)
    assert verdict.is_inconclusive == (evidence == "no clear gain: a: 150")


@pytest.mark.parametrize("verdicts", range(8))
def test_a_setting_never_returns_to_a_value_regardless_of_the_measurements(verdicts: int) -> None:
    setting, load = "data.sends_per_pass_max", KnownLoad("a", {})
    while move := next_move(load, [ClusterActivity({}, frozenset({setting}))], 0.0, 60.0):
        assert move[1] not in (512, *(it.tried for it in load.attempts))
        kept = bool(verdicts >> len(load.attempts) & 1)
        load.attempts.append(TuningAttempt(0.0, setting, 0, move[1], kept, ""))
        load.values |= {setting: move[1]} if kept else {}
    assert 1 <= len(load.attempts) <= 3
    assert [may_switch_in_s(TuningState(switches=count), 0.0) for count in (0, 1, 2, 3)] == [0, 60, 120, 240]


@contextlib.asynccontextmanager
async def calling(node: fdn.Node, target: str) -> AsyncIterator[None]:
    async def repeat(number: int) -> None:
        await asyncio.sleep(number / 40)
        while True:
            with contextlib.suppress(fdn.Error):
                await node.call(target, timeout=60)

    callers = [asyncio.create_task(repeat(number)) for number in range(160)]
    try:
        yield
    finally:
        for caller in callers:
            caller.cancel()
        await asyncio.wait(callers)


async def until(node: fdn.Node, words: str) -> TuningStatus:
    async with asyncio.timeout(300):
        while words not in (status := await node.tuning.status()).summary:  # noqa: ASYNC110
            await asyncio.sleep(2)
    return status


@pytest.mark.long
@virtual
async def test_a_gain_is_kept_remembered_for_its_load_and_undone_by_the_switch() -> None:
    parts = {"tuning": {"enabled": True, "sample_s": 4}}
    async with Cluster(0, parts=parts) as cluster:
        server, caller = await cluster.start("server", app), await cluster.start("caller")
        await cluster.settle()

        def concurrency() -> list[int]:
            return [server._dispatcher.service(name).concurrency for name in ("slow", "chosen")]

        async with calling(caller, "slow"):
            (load,) = (await until(caller, "Nothing more can be gained")).loads
        assert (load.name, load.values, concurrency()) == ("calls of slow", {"calls.concurrency": 256}, [256, 64])
        assert load.gain == pytest.approx(1.5, abs=0.2)
        history = await caller.ask("caller", "fdn.config.history")
        assert [(it["state"], bool(it["evidence"])) for it in history] == [("stable", False)] * 2 + [("stable", True)]
        async with calling(caller, "chosen"):
            await until(caller, "Nothing can be gained for the load (calls of chosen): no tunable limit")
        assert concurrency() == [64, 64]
        async with calling(caller, "slow"):
            status = await until(caller, "Nothing more can be gained")
        assert (len(status.loads[0].attempts), concurrency()) == (1, [256, 64])
        assert (await caller.tuning.off()).state == "off"
        await cluster.advance(30)
        assert concurrency() == [64, 64]
        journal = str([await node.ask(node.name, "fdn.journal.read") for node in (server, caller)])
        for words in ("keeps calls.concurrency = 256", "the defaults", "the remembered values", "turned off"):
            assert words in journal


@virtual
async def test_a_successor_takes_the_attempt_of_a_dead_decider_back_and_yields_to_an_operator() -> None:
    async with Cluster(3, parts=PARTS, expect=3) as cluster:
        server = await cluster.start("server", app, parts={})
        await cluster.advance(15)
        decider = (await server.tuning.status()).decider
        await server.ask("server", "fdn.config.set", {"values": {"fdn_tuning.tasks_slots": 512}})
        assert (await until(server, "an operator has changed")).state == "off"
        await server.tuning.on()  # marks the state, as an unfinished attempt does
        cluster.kill(decider)
        assert (await until(server, "too little work")).decider not in ("", decider)
        explained = await server.ask("server", "fdn.config.explain", {"path": "fdn_tuning.tasks_slots"})
        assert explained["value"] == 128


@virtual
async def test_self_tuning_is_off_by_default() -> None:
    async with Cluster(1) as cluster:
        assert (await cluster[0].tuning.status()).state == "off"
        with pytest.raises(fdn.ConfigError, match="no running node"):
            await cluster[0].tuning.on()


class Shop(fdn.Config):
    fee: int = 1


class Database:
    """A service `query` with the default concurrency, in front of a pool and a limit on connections."""

    def __init__(self, pool: int = 1000) -> None:
        self.app = fdn.App()
        self.query_s = 4.0
        self.connections_max = 1000
        self._open = 0
        self._pool = asyncio.Semaphore(pool)
        self.app.service("query")(self.query)

    async def query(self) -> None:
        self._open += 1
        try:
            if self._open > self.connections_max:
                await asyncio.sleep(2)
                raise fdn.Overloaded("too many connections")
            async with self._pool:
                await asyncio.sleep(self.query_s)
        finally:
            self._open -= 1


SLOW_PARTS = {"tuning": {"enabled": True, "sample_s": 4}}


@pytest.mark.long
@pytest.mark.parametrize(("connections_max", "kept"), [(100, [True, False]), (0, [True])], ids=["rush", "outage"])
@virtual
async def test_failures_reject_a_kept_value_only_if_the_defaults_cure_them(connections_max, kept) -> None:
    database = Database()
    async with Cluster(1, app=database.app, parts=SLOW_PARTS) as cluster, calling(cluster[0], "query"):
        await until(cluster[0], "keeps calls.concurrency = 256")
        database.connections_max = connections_max
        (load,) = (await until(cluster[0], "returns to the defaults")).loads
        assert (load.values, load.gain, [it.kept for it in load.attempts]) == ({}, 0, kept)


@pytest.mark.long
@virtual
async def test_a_few_failures_of_rare_work_leave_the_kept_values() -> None:
    database = Database()

    @database.app.service("find")
    async def find(number: int) -> None:
        if number % 10 == 0:
            raise fdn.NotFound("no such user")

    async with Cluster(1, app=database.app, parts=SLOW_PARTS) as cluster, calling(cluster[0], "query"):
        await until(cluster[0], "keeps calls.concurrency = 256")
        for number in range(60):
            with contextlib.suppress(fdn.NotFound):
                await cluster[0].call("find", number)
            await cluster.advance(0.5)
            assert "defaults" not in (await cluster[0].tuning.status()).summary


@pytest.mark.long
@virtual
async def test_an_operators_value_outlasts_the_check_after_failures() -> None:
    database, path = Database(), "fdn_tuning.calls_concurrency"
    async with Cluster(1, app=database.app, parts=SLOW_PARTS) as cluster, calling(cluster[0], "query"):
        node = cluster[0]
        await until(node, "keeps calls.concurrency = 256")
        database.connections_max = 100
        await until(node, "Trying the defaults")
        await cluster.advance(1)
        await node.ask(node.name, "fdn.config.set", {"values": {path: 80}})
        await cluster.advance(30)
        assert (await node.ask(node.name, "fdn.config.explain", {"path": path}))["value"] == 80
        assert (await node.tuning.status()).state == "off"


@pytest.mark.long
@virtual
async def test_a_gain_from_outside_keeps_no_value() -> None:
    database = Database(pool=20)
    database.query_s = 1.0
    async with Cluster(1, app=database.app, parts=SLOW_PARTS) as cluster, calling(cluster[0], "query"):
        await until(cluster[0], "Trying")
        database.query_s = 0.5
        assert "rejects" in (await until(cluster[0], "Self-tuning")).summary


@pytest.mark.long
@pytest.mark.parametrize("moment", ["keeps", "Trying"])
@virtual
async def test_a_rollback_undoes_the_tuners_release_and_names_the_operators_recent_one(moment) -> None:
    async with Cluster(2, app=app, parts=SLOW_PARTS) as cluster, calling(cluster[0], "slow"):
        config = cluster[0].config(Shop)
        await config.set(fee=2)
        await until(cluster[0], moment)
        await cluster.advance(1)
        (note,) = (await config.rollback()).notes
        explained = await cluster[0].ask("n1", "fdn.config.explain", {"path": "fdn_tuning.calls_concurrency"})
        assert (config.now.fee, explained["value"]) == (2, 64)
        assert "self-tuning" in note
        assert note.endswith("to undo release 1, run `fdn config rollback 0`")
        await config.rollback(0)
        assert config.now.fee == 1


@virtual
async def test_an_operators_trial_displaces_the_tuners_without_rejecting_its_value() -> None:
    async with Cluster(2, app=app, parts=SLOW_PARTS) as cluster, calling(cluster[0], "slow"):
        config, _ = (node.config(Shop) for node in (cluster[0], cluster[1]))
        await until(cluster[0], "Trying")
        await cluster.advance(1)
        assert (await config.set(fee=3, first=0.5, watch=20)).state == "trial"
        await cluster.advance(15)
        assert not (await cluster[0].tuning.status()).loads[0].attempts
