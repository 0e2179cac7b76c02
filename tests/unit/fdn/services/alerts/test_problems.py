"""The one list, through the public API: what it holds, when it ends, and that all its readers agree."""

import asyncio
import contextlib

import msgspec
import pytest
from msgspec.structs import replace

import fdn
from fdn.runtime.diagnostics.journal import AFTER_CRASH, AFTER_SILENCE, JournalEntry
from fdn.runtime.diagnostics.stall_watch import LoopStall
from fdn.runtime.membership.view import NodeState
from fdn.runtime.parts.trends import Backlog
from fdn.services.alerts import outages
from fdn.services.alerts.recurring_faults import crash_loops, leader_changes, loop_stalls
from fdn.services.dashboard.problem_summary import cluster_status, lost_instances
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, virtual
from tests.unit.fdn.services.alerts.watching import states

_CALM = ConsensusSettings(heartbeat_interval_s=1, election_timeout_s=3, hold_warn_s=20)  # fewer messages to simulate


async def ids(node):
    return [each.id for each in await node.problems.ls() if each.kind != "resource_full"]  # this machine's are real


async def overview(node):
    return await node.ask(node.id, "fdn.dashboard.overview", {"wait_s": 4})


async def call_for(node, seconds, target, *, watched=True, **options):
    for number in range(int(4 * seconds)):
        began = asyncio.get_running_loop().time()
        with contextlib.suppress(fdn.Error):
            await node.call(target, number, **options)
        if watched and number % 20 == 0:
            await node.problems.ls()
        await asyncio.sleep(began + 0.25 - asyncio.get_running_loop().time())


def shop(faults):
    app = fdn.App("shop")

    @app.service("pay")
    async def pay(number: int):
        await asyncio.sleep(0.2 if "slow" in faults else 0.005)
        if "missing" in faults:
            raise fdn.NotFound("no such order")
        if "fails" in faults and number % 4:
            raise fdn.Overloaded("no bank")

    return app


@virtual
async def test_an_error_share_is_the_present_one_everywhere_and_ends_with_the_errors():
    faults = {"missing"}
    async with Cluster(1, app=shop(faults)) as cluster:
        node = cluster[0]
        await call_for(node, 60, "pay")
        assert (await ids(node), (await overview(node))["services"]["pay"]["errors"]) == ([], 0)
        faults ^= {"missing", "fails"}
        await call_for(node, 12, "pay")
        [problem], page = await node.problems.ls(), await overview(node)
        assert problem.numbers["error_share"] == pytest.approx(0.75, abs=0.1)
        assert problem.sentence.endswith(f" of its calls in the last {problem.numbers['window_s']:.0f}s")
        assert page["status"]["sentence"] == f"{problem.sentence}."
        assert (page["services"]["pay"]["level"], list(page["needs"])) == ("bad", [problem.id])
        await call_for(node, 12, "pay", retry=3)
        assert "; retries add " in (await overview(node))["status"]["sentence"]
        faults.clear()
        await call_for(node, 16, "pay")
        assert (await overview(node))["status"]["sentence"] == "All is well: 1 node, 1 service."


@pytest.mark.long
@virtual
async def test_the_share_of_a_failing_subscription_counts_its_window_and_all_nodes():
    app, broken = fdn.App("shop"), set()

    @app.subscribe("orders.placed")
    async def bill(number: int, node: fdn.Node):
        assert node.name not in broken

    async with Cluster(2, app=app, consensus=_CALM) as cluster:
        for number in range(52):
            broken = {"n2"} if number >= 40 else set()
            await cluster[0].publish("orders.placed", number)
            await asyncio.sleep(1)
            found = [it.numbers for it in await cluster[0].problems.ls() if it.kind == "subscription_failing"]
            assert all(it["total_events"] <= 2 * it["window_s"] + 2 for it in found)
        assert found[0]["error_share"] == pytest.approx(0.5, abs=0.1)


@virtual
async def test_a_slow_service_and_stopped_traffic_show_and_only_the_first_alerts():
    faults = set()
    async with Cluster(1, app=shop(faults), parts={"alerts": {"notify": "always", "worse_s": 10}}) as cluster:
        node = cluster[0]
        await call_for(node, 50, "pay")
        faults.add("slow")
        await call_for(node, 35, "pay")
        assert await ids(node) == ["service_slow:pay"]
        faults.clear()
        await call_for(node, 15, "pay")
        await cluster.advance(45)
        assert await ids(node) == ["traffic_stopped:pay"]
        history = (await node.ask(node.id, "fdn.alerts.history", {"match": "pay"}))["history"]
        assert [each["alert"]["id"] for each in history if each["event"] == "firing"] == ["service_slow:pay"]


@virtual
async def test_the_windows_survive_a_restart(tmp_path):
    async with Cluster(1, app=shop(faults := set()), data_dir=str(tmp_path)) as cluster:
        await cluster[0].metrics.query()
        await call_for(cluster[0], 60, "pay", watched=False)
        await cluster[0].close()
        node = await cluster.start("n1")
        await node.metrics.query()
        faults.add("slow")
        await call_for(node, 12, "pay", watched=False)
        assert await ids(node) == ["service_slow:pay"]  # only the earlier run knows the usual speed
        vitals = await node.ask(node.id, "fdn.alerts.vitals", {"services": ["pay"]})
        assert vitals["errors"][0]["windows"][1][0] == pytest.approx(4 * 72, abs=5)


@pytest.mark.long
@virtual
async def test_the_alert_of_a_missing_copy_stays_open_while_the_stream_has_no_majority():
    alerts = {"notify": "always", "resolve_s": 2, "builtin": ["stream_copies", "stream_majority"]}
    async with Cluster(3, parts={"alerts": alerts}, consensus=_CALM) as cluster:
        await cluster.advance(20)
        await cluster[0].streams.create("orders", ["orders.>"])
        cluster.kill(2)
        await cluster.advance(30)
        assert await states(cluster[0]) == {"stream_copies:orders": "firing"}
        cluster.kill(1)
        await cluster.advance(45)
        assert await states(cluster[0]) == {"stream_copies:orders": "unknown", "stream_majority:orders": "firing"}


@virtual
async def test_a_node_that_has_just_started_does_not_judge_the_other_replicas(tmp_path):
    async with Cluster(consensus=_CALM) as cluster:
        for name in ("n1", "n2", "n3"):
            await cluster.start(name, data_dir=str(tmp_path / name))
        await cluster.advance(20)
        await cluster[0].streams.create("orders", ["orders.>"])
        await cluster.advance(2)
        for name in ("n1", "n2", "n3"):
            cluster.kill(name)
        node = await cluster.start("n1")
        assert "stream_majority:orders" not in await ids(node)
        await cluster.advance(12)
        assert "stream_majority:orders" in await ids(node)


@pytest.mark.long
@virtual
async def test_background_work_that_stands_still_is_listed_until_it_moves(tmp_path):
    app, faults = fdn.App("shop"), {"all"}

    @app.subscribe("orders.placed", durable="billing", concurrency=1)
    async def bill(number: int):
        await asyncio.sleep(5 * len(faults))

    @app.subscribe("orders.placed", durable="mail", retries=0)
    def mail(number: int):
        assert not faults

    @app.subscribe("orders.placed")
    def count(number: int):
        assert not faults

    @app.every(5)
    def report():
        assert not faults

    app.stream("orders", ["orders.>"], copies=1)
    async with Cluster(1, app=app, data_dir=str(tmp_path), consensus=_CALM) as cluster:
        node = cluster[0]
        await (await node.subscribe("orders.placed", durable="archive", timeout=30)).close()
        unread = await node.subscribe("orders.placed", policy="drop_oldest", queue_max=1)
        async with node.lock("books"):
            for number in range(45):
                await node.publish("orders.placed", number)
                await node.queue("invoices").put("x")
                await node.queue("scans.failed").put("x")
                await cluster.advance(1)
                if number % 4 == 0:
                    found = await ids(node)
            assert sorted(found) == [
                "dead_letters:orders/mail",
                "events_dropped:orders.placed@n1",
                "group_behind:orders/billing",
                "group_without_consumer:orders/archive",
                "lock_held:books",
                "queue_backlog:invoices",
                "queue_failed_items:scans",
                "subscription_failing:orders.placed",
                f"timer_failing:{report.__qualname__}@n1",
            ]
            page = await overview(node)
        assert page["needs"]["queue_backlog:invoices"]["numbers"]["waiting_items"] == 45
        assert (page["marks"]["queue"]["invoices"], page["marks"]["stream"]) == ("warn", {"orders": "warn"})
        faults.clear()
        await unread.close()
        await node.subscribe("orders.placed", lambda event: None, durable="archive")
        for _ in range(45):
            async with node.queue("invoices"):
                pass
        await cluster.advance(70)
        assert await ids(node) == []


@pytest.mark.long
@virtual
async def test_a_client_follows_a_crash_loop_from_its_start_to_its_end():
    async with Cluster(2) as cluster, cluster.client() as client:
        seen = []

        async def follow():
            async for found in client.problems.watch():
                roots = [each.id for each in found if not each.under and each.kind != "resource_full"]
                seen.append(roots)

        following = asyncio.create_task(follow())
        for _ in range(3):
            await cluster.advance(2)
            cluster.kill("n2")
            await cluster.advance(3)
            await cluster.start("n2")
        await cluster.advance(3)
        assert (seen[0], seen[-1]) == ([], ["crash_loop:n2"])
        await cluster.advance(35)
        assert ["node_gone:n2"] in seen
        assert seen[-1] == []
        following.cancel()


def entries(kind, subject, times, event="", cause=""):
    return [JournalEntry(at, at, kind, subject, f"{subject} {at}", cause, subject, event=event) for at in times]


def orders(name, times):
    return [
        JournalEntry(at, at, "member", name, "", "it hangs", "healer", key=f"action {at}", event="restart_ordered")
        for at in times
    ]


@pytest.mark.parametrize(
    ("journal", "found"),
    [
        (entries("member", "n2", [100, 400, 700], cause=AFTER_CRASH), ["crash_loop:n2"]),  # a supervisor's back-off
        (entries("member", "n2", [10, 20, 30], cause=AFTER_CRASH), []),
        (entries("member", "n2", [780, 790], cause=AFTER_CRASH), []),
        (entries("member", "n2", [770, 780, 790], cause=AFTER_SILENCE), ["node_flapping:n2"]),
        ([it for name in ("n2", "n3") for it in entries("member", name, [770, 780, 790], cause=AFTER_SILENCE)], []),
        (  # this member was cut off, and once lost only n2
            entries("member", "n2", [750, 770, 790], cause=AFTER_SILENCE)
            + entries("member", "n3", [751, 771], cause=AFTER_SILENCE),
            [],
        ),
        (entries("deployment", "n1", [760, 770, 780, 790]), ["crash_loop:n1"]),
        (entries("deployment", "n1", [760, 770, 780, 790]) + entries("member", "n1", [775], "left"), []),
        (
            orders("n2", [690, 740, 780]) + entries("member", "n2", [700, 750, 790], cause=AFTER_CRASH),
            ["restart_loop:n2"],
        ),
        (orders("n2", [690]) + entries("member", "n2", [700, 750, 790], cause=AFTER_CRASH), []),
        (orders("n2", [690]) + entries("member", "n2", [700, 730, 750, 790], cause=AFTER_CRASH), ["crash_loop:n2"]),
        (  # the ordered restart was orderly, and explains no crash
            orders("n2", [690])
            + entries("member", "n2", [691], "left")
            + entries("member", "n2", [700, 750, 790], cause=AFTER_CRASH),
            ["crash_loop:n2"],
        ),
        (orders("n1", [765, 775]) + entries("deployment", "n1", [760, 770, 780, 790]), []),
        (entries("leader", "n2", [730, 750, 770, 790]), ["leader_changes"]),
        (entries("leader", "n2", [730, 750, 770, 790]) + entries("member", "n3", [751], "left"), []),
    ],
)
def test_faults_that_come_and_go_are_counted(journal, found):
    journal = sorted(journal, key=lambda it: it.at)
    assert [each.id for each in (*crash_loops("n1", journal, 3, 800), *leader_changes(journal, 800))] == found


@pytest.mark.parametrize(
    ("gap_s", "lag_s", "now", "is_listed"),
    [(3, 1, 14, True), (3, 1, 40, False), (100, 0.6, 401, False), (100, 3, 401, True)],
)
def test_stalls_count_while_they_recur(gap_s, lag_s, now, is_listed):
    found = list(loop_stalls("n1", [LoopStall(gap_s * number, lag_s, "shop.py:7") for number in range(5)], now))
    assert ["shop.py:7" in each.reason for each in found] == [True] * is_listed


@pytest.mark.parametrize(
    ("sizes", "grows"),
    [
        (range(0, 50, 10), True),
        (range(40), True),  # one item in ten seconds
        ([0, 0, 0, 5000, 5000], False),
        ([0, 100, 200, 300, 400, 300], False),
        ([0, 1, 2, 3, 4], False),
    ],
)
def test_only_a_steady_rise_is_growth(sizes, grows):
    backlog = Backlog()
    for number, size in enumerate(sizes):
        backlog.add(10 * number, size)
    assert (backlog.growth() is not None) == grows


def change(at, event, *paths, subject="pay", actor="n1", **versions):
    kind = "config" if paths else "deployment" if event == "started" else "service"
    entry = JournalEntry(at, at, kind, subject, str(at), actor=actor, event=event, paths=paths, versions=versions)
    return msgspec.structs.asdict(entry)


BAD = change(990, "set", "pay.bank")


@pytest.mark.parametrize(
    ("changes", "blamed"),
    [
        ([change(0, "up", service="1"), change(950, "up", service="2")], 950),
        ([change(0, "up", service="1"), change(950, "up", service="1")], None),
        ([change(990, "up")], None),
        (
            [
                change(0, "started", subject="n1", code="1"),
                change(980, "started", subject="n1", code="2"),
                change(981, "up"),
            ],
            981,
        ),
        ([BAD], 990),
        ([change(990, "set", "shop.bank")], 990),
        ([change(990, "set", "stock.timeout_s@n1")], None),
        ([change(990, "undone", "pay.bank")], None),
        ([change(1030, "set", "pay.bank")], None),
        ([change(700, "set", "pay.bank")], None),
        ([BAD, change(1005, "", "pay.bank")], 990),  # the healer's experiment
        ([BAD, change(1030, "undone", "pay.bank")], None),
        ([BAD, change(1030, "undone", "pay.bank"), change(1032, "set", "pay.batch")], 1032),
        ([BAD, change(995, "set", "pay.logo"), change(1030, "undone", "pay.logo")], 990),
        ([BAD, change(995, "set", "pay.logo"), change(1050, "undone", "pay.bank")], None),  # the errors have ended
        ([BAD, change(1050, "set", "pay.bank"), change(1052, "set", "pay.logo")], None),
    ],
)
def test_the_last_change_is_one_that_could_be_the_cause(changes, blamed):
    failing = fdn.Problem(kind="error_budget", sentence="pay fails", service="pay", since=1000, evidence_age_s=4)
    sentence = cluster_status(fdn.ProblemList([failing], collected_at=1054), {}, {"pay": {}, "stock": {}}, changes)[
        "sentence"
    ]
    assert sentence == (f"pay fails; last change: {blamed}." if blamed else "pay fails.")


class Checkout(fdn.Config):
    currency: str = "EUR"
    batch: int = 1


@pytest.mark.long
@pytest.mark.parametrize("pause_s", [1, 25])
@virtual
async def test_the_headline_names_the_second_bad_release(pause_s):
    app = fdn.App()

    @app.service("buy")
    async def buy(node: fdn.Node) -> float:
        now = node.config(Checkout).now
        return {"EUR": 1}[now.currency] / now.batch

    async with Cluster(1, app=app) as cluster:
        node = cluster[0]

        async def overview_after(seconds):
            for _ in range(seconds):
                await asyncio.gather(*(node.call("buy") for _ in range(5)), asyncio.sleep(1), return_exceptions=True)
                overview = await node.ask("n1", "fdn.dashboard.overview", {})
            return overview

        await overview_after(5)
        await node.config(Checkout).set(currency="eur")
        first = await overview_after(30)
        assert "last change: release 1 " in first["status"]["sentence"]
        await node.ask("n1", "fdn.config.rollback", {})
        await overview_after(pause_s)
        await node.config(Checkout).set(batch=0)
        second = await overview_after(15)
        assert "last change: release 3 " in second["status"]["sentence"]
        assert (second["needs"]["error_budget:buy"]["since"] > first["at"]) == (pause_s > 5)


def test_an_instance_on_a_dead_node_counts_until_another_replaces_it():
    gone = change(0, "lost", actor="n3")
    assert lost_instances([gone], ["n3"]) == {"pay": 1}
    assert lost_instances([gone, change(9, "up", actor="n4")], ["n3"]) == {"pay": 0}


def test_a_silenced_problem_needs_no_person_and_is_not_called_well():
    found = fdn.ProblemList([fdn.Problem(kind="node_gone", sentence="node n2 is dead", silenced=True)])
    assert cluster_status(found, {}, {}, []) == {"level": "warn", "sentence": "Silenced alerts cover 1 fault."}


@virtual
async def test_a_timer_that_hangs_is_listed_until_its_run_ends():
    app, released = fdn.App("shop"), asyncio.Event()

    @app.every(60)
    async def report():
        await released.wait()

    async with Cluster(1, app=app) as cluster:
        await cluster.advance(400)
        assert await ids(cluster[0]) == [f"timer_failing:{report.__qualname__}@n1"]
        released.set()
        await cluster.advance(20)
        assert await ids(cluster[0]) == []


@virtual
async def test_the_errors_of_a_crash_name_the_crash_also_after_the_restart():
    async with Cluster(2, app=shop(set())) as cluster:
        await call_for(cluster[0], 5, "pay")
        cluster.kill("n2")
        await call_for(cluster[0], 3, "pay@n2", timeout=0.1)
        await cluster.start("n2")
        await call_for(cluster[0], 3, "pay")
        first, *rest = await cluster[0].problems.ls()
        assert first.sentence.startswith("n2 crashed and restarted")
        assert [(each.id, each.under) for each in rest] == [("error_budget:pay", first.id)]


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize(
    ("state", "faults", "cause"),
    [
        (NodeState.STALLED, set(), "node_unwell:n2"),
        (NodeState.WEDGED, set(), "node_gone:n2"),
        (NodeState.STALLED, {"fails"}, ""),
        (NodeState.STALLED, {"old"}, ""),
    ],
)
@virtual
async def test_a_blocked_node_explains_only_new_time_outs(state, faults, cause, monkeypatch):
    def with_n2_blocked(view):
        return {it.name: replace(it, state=state) if it.name == "n2" else it for it in view.members.values()}

    async with Cluster(2, app=shop(faults)) as cluster:
        await call_for(cluster[0], 30 if "old" in faults else 5, "pay", timeout=1 if "fails" in faults else 0.001)
        monkeypatch.setattr(outages, "members_by_name", with_n2_blocked)
        await cluster.advance(2)
        found = {each.id: each.under for each in await cluster[0].problems.ls()}
        assert found["error_budget:pay"] == cause
