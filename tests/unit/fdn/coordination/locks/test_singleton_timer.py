import asyncio
import sys
from types import SimpleNamespace

import pytest

import fdn
from fdn.runner.origins import origin_of
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.coordination.voters import three_voters


@pytest.mark.long
@virtual
async def test_one_node_does_it_for_all_and_another_one_when_that_dies() -> None:
    app = fdn.App("cleaner")
    runs: list[str] = []
    cancelled: list[str] = []

    @app.every(5, singleton=True)
    async def clean(node: fdn.Node) -> None:
        runs.append(node.name)
        try:
            await asyncio.sleep(3.0)
        except asyncio.CancelledError:
            cancelled.append(node.name)
            raise

    async with three_voters(app=app) as cluster:
        await until(lambda: len(runs) >= 4, "it runs")
        (first,) = set(runs)
        leader = await cluster[0].election(f"fdn.every/{clean.__qualname__}").leader()
        assert leader is not None
        assert leader.node == first
        await until(lambda: len(runs) >= 5, "it runs again")
        cluster.partition([first])
        await until(lambda: runs[-1] != first, "another one does it")
        assert len(set(runs)) == 2
        cluster.heal()
        await cluster.advance(30)
        assert len(set(runs[-3:])) == 1


@pytest.mark.long(keep_one_in=5)
@pytest.mark.parametrize(
    ("kills_at_s", "catch_up", "begun", "finished"),
    [
        ((25,), True, 1, 1),  # just before the run is due
        ((32,), True, 2, 1),  # during the run
        ((40,), True, 1, 1),  # after the run
        ((25,), False, 0, 0),
        ((32, None, None), True, 3, 0),  # also during each try to make it up
    ],
)
@virtual
async def test_a_run_that_an_outage_prevented_is_made_up_once(kills_at_s, catch_up, begun, finished) -> None:
    app, starts, ends = fdn.App(), [], []

    @app.every(cron="30 0 0 * * *", singleton=True, catch_up=catch_up)
    async def nightly(node: fdn.Node) -> None:
        starts.append(node.name)
        await asyncio.sleep(5)
        ends.append(node.name)

    async with three_voters(app=app) as cluster:
        for at_s in kills_at_s:
            if at_s is None:
                tries = len(starts)
                await until(lambda before=tries: len(starts) > before, "the run is made up")
            else:
                await cluster.advance(at_s - cluster.now.second)
            holder = (await cluster[0].election(f"fdn.every/{nightly.__qualname__}").leader()).node
            cluster.kill(holder)
            await cluster.start(holder)
        await cluster.advance(40)
        assert (len(starts), len(ends)) == (begun, finished)


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("outage", ["no majority", "restart"])
@virtual
async def test_a_run_that_is_due_while_no_node_can_lead_is_made_up(outage) -> None:
    app, runs = fdn.App(), []

    @app.every("30s", singleton=True)
    def tidy() -> None:
        runs.append(cluster.now.second)

    async with Cluster(3, app=app) as cluster:
        await cluster.advance(20)
        if outage == "restart":
            for number in range(3):
                cluster.kill(number)
            await asyncio.sleep(15)
            for number in range(3):
                await cluster.start(number)
        else:
            cluster.partition([0], [1], [2])
            await cluster.advance(15)
            cluster.heal()
        await cluster.advance(59 - cluster.now.second)
        assert len(runs) == 1


@virtual
async def test_an_orderly_stop_of_the_timers_node_logs_no_warning(caplog) -> None:
    app, runs = fdn.App(), []
    app.every(1, singleton=True)(lambda: runs.append(1))
    caplog.set_level("INFO", "fdn.coordination.locks.singleton_timer")

    cluster = Cluster(1, app=app)
    cluster.use_latencies()  # so that the node outlives its lease
    async with cluster:
        await until(lambda: runs, "it runs")
        await cluster.stop(0)
    assert [it.levelname for it in caplog.records if "no longer runs" in it.message] == ["INFO"]


@pytest.mark.parametrize("run_s", [0, 4])  # the longer run outlasts the drain
@virtual
async def test_a_drained_holder_hands_the_timer_over_after_its_run(run_s) -> None:
    app, log = fdn.App(), []

    @app.every(1, singleton=True)
    async def tick(node: fdn.Node) -> None:
        log.append(f"+{node.name}")
        await asyncio.sleep(run_s)
        log.append(f"-{node.name}")

    async with Cluster(1, app=app, drain_timeout_s=2) as cluster:
        await until(lambda: log, "it runs")
        standby = await cluster.start("n2")
        await cluster.start("n3")
        await cluster.advance(2)
        await standby.drain()
        log.clear()
        await until(lambda: "+n1" in log, "a run begins")
        await cluster[0].drain()
        await cluster.advance(8)
        assert log[log.index("+n1") :][:3] == ["+n1", "-n1", "+n3"]


@virtual
async def test_timers_of_one_name_in_one_node_all_run_on_the_holder() -> None:
    app, other, runs = fdn.App("a"), fdn.App("b"), []

    def declare(tenant: str):
        @app.every(5, singleton=True)
        async def clean(node: fdn.Node) -> None:
            runs.append((node.name, tenant))

        return clean

    declare("x")
    other.every(5, singleton=True)(declare("y"))  # the same timer again
    async with Cluster(2, app=[app, other]) as cluster:
        await until(lambda: runs, "it runs")
        await cluster.advance(2)
        runs.clear()
        await cluster.advance(10)
        assert sorted(runs) == [(runs[0][0], tenant) for tenant in "xxyy"]


_TENANTS = """
def declare(tenant):
    @app.every(5, singleton=True)
    async def bill():
        runs.append(tenant)

for tenant in tenants:
    declare(tenant)
"""


@pytest.mark.parametrize(("loads", "tenants"), [(2, ["x", "y"]), (1, ["x", "y", "x"])])
@virtual
async def test_a_timer_that_is_declared_twice_runs_once(loads, tenants) -> None:
    """A script that another module imports is loaded twice, and a set-up function may be called twice."""
    app, runs = fdn.App("a"), []
    for module in ("__main__", "script")[:loads]:
        exec(_TENANTS, {"__name__": module, "app": app, "runs": runs, "tenants": tenants})  # noqa: S102
    async with Cluster(1, app=app) as cluster:
        await until(lambda: runs, "it runs")
        await cluster.advance(2)
        assert sorted(runs) == ["x", "y"]


def app_of_module(module: str, name: str, source: str) -> fdn.App:
    """Return the app of a module that has this source after its line `app = fdn.App(name)`."""
    namespace = {"__name__": module, "app": fdn.App(name)}
    exec(source, namespace)  # noqa: S102
    return namespace["app"]


_DECORATORS = ["every(3, singleton=True)", "child"]


def cleanup_app(module: str, name: str, decorator: str) -> fdn.App:
    return app_of_module(module, name, f"@app.{decorator}\nasync def cleanup(): pass")


@pytest.mark.parametrize("decorator", _DECORATORS)
@virtual
async def test_a_node_with_another_function_under_a_default_name_refuses_to_start(decorator) -> None:
    named = "child('tidy')" if decorator == "child" else "every(3, singleton=True, name='tidy')"
    async with Cluster() as cluster:
        await cluster.start("n1", cleanup_app("main", "billing", decorator))
        with pytest.raises(fdn.ConfigError, match=r"'cleanup' from the module 'mail'.* n1 runs it") as refusal:
            await cluster.start("n2", cleanup_app("mail", "mail", decorator))
        assert "name=" in refusal.value.hint
        await cluster.start("n3", cleanup_app("mail", "mail", named))
        for name, origin in {"moved": ("jobs", "billing"), "renamed": ("main", "invoices")}.items():
            await cluster.start(name, cleanup_app(*origin, decorator))
            await cluster.stop(name)
        await cluster.stop("n1")
        await cluster.start("n4", cleanup_app("mail", "mail", decorator))


@pytest.mark.parametrize("decorator", _DECORATORS)
@virtual
async def test_the_later_of_two_running_nodes_with_conflicting_functions_stops(decorator) -> None:
    async with Cluster(1) as cluster:
        apps = {name: cleanup_app(name, name, decorator) for name in ("billing", "mail")}
        nodes = await asyncio.gather(*(cluster.start(*it) for it in apps.items()), return_exceptions=True)
        await cluster.advance(10)
        assert len({it.name for it in cluster[0].reachable()} & apps.keys()) == 1
        [error] = filter(None, (it if isinstance(it, Exception) else it._failure() for it in nodes))
        assert isinstance(error, fdn.ConfigError)


@virtual
async def test_a_name_identifies_a_singleton_timer() -> None:
    app, runs = fdn.App(), []
    app.every(3, singleton=True, name="tidy")(lambda: runs.append(1))
    for name in ("a#2", "a b", 5):
        with pytest.raises(fdn.ConfigError, match="no name for a timer"):
            app.every(3, name=name)
    async with Cluster(1, app=app) as cluster:
        await until(lambda: runs, "it runs")
        assert await cluster[0].election("fdn.every/tidy").leader() is not None


@pytest.mark.parametrize("periods", [("1h", "1h"), ("1h", "2h")])
@virtual
async def test_each_timer_of_a_name_makes_up_its_overdue_run_also_on_a_new_schedule(periods) -> None:
    runs = []

    def app_with(period: str) -> fdn.App:
        app = fdn.App("a")
        for tenant in "xyz":
            app.every(period, singleton=True)((lambda it: lambda: runs.append(it))(tenant))
        return app

    cluster = Cluster()
    cluster.use_latencies()  # so that each take-over takes time
    async with cluster:
        await cluster.start("n1")
        await cluster.start("first", app_with(periods[0]), stateless=True)
        await cluster.advance(5)
        await cluster.stop("first")
        await cluster.skip("90m")
        await cluster.start("second", app_with(periods[1]), stateless=True)
        await cluster.advance(20)
        assert sorted(runs) == ["x", "y", "z"]


def test_a_module_has_one_origin_when_it_is_imported_and_when_python_runs_it(monkeypatch) -> None:
    main = SimpleNamespace(__file__="shop/jobs.py", __spec__=SimpleNamespace(name="shop.jobs"))  # python -m shop.jobs
    monkeypatch.setitem(sys.modules, "__main__", main)
    apps = [app_of_module(it, "a", "@app.every(3)\nasync def clean(): pass") for it in ("__main__", "shop.jobs")]
    assert {origin_of(it.timers[0].handler, it.name) for it in apps} == {"the module 'shop.jobs' of the app 'a'"}


@virtual
async def test_apps_that_share_a_function_start_side_by_side() -> None:
    async with Cluster() as cluster:
        for name in ("billing", "mail"):
            app = fdn.App(name)
            app.every(3, singleton=True)(_shared)
            app.child(_shared)
            await cluster.start(name, app)
        await cluster.advance(10)
        assert len(cluster[0].members()) == len(cluster[0].reachable()) == 2


async def _shared() -> None:
    pass
