"""Supervision trees through the public API, in virtual time."""

import asyncio
import os
import queue
import subprocess
import sys
import threading
import uuid

import pytest

import fdn
from fdn.scopes.context import current_scope
from fdn.services.supervision.restart_strategies import SupervisionTree
from fdn.services.supervision.tree_store import TreeStore
from fdn.services.supervision.worker_lease import WorkerLease
from fdn.settings import ConsensusSettings
from fdn.testing import Cluster, until, virtual
from tests.unit.fdn.services.federation.bridges import World
from tests.unit.fdn.test_stalls import unwedge, wedge

_CALM = ConsensusSettings(heartbeat_interval_s=0.4, election_timeout_s=0.9)  # fewer messages to simulate


class Crew:
    """An app whose children log their starts and ends, and end on command."""

    def __init__(self):
        self.app, self.log, self.running = fdn.App("crew"), [], {}

        @self.app.child
        async def worker(me: fdn.ChildContext, node: fdn.Node, order: uuid.UUID | None = None):
            name, ending = me.path.rpartition("/")[2], asyncio.get_running_loop().create_future()
            self.log.append(f"+{name}")
            self.running[me.run] = name, node.name, ending, order
            try:
                await ending
            finally:
                self.log.append(f"-{name}")
                del self.running[me.run]

        self.worker = worker

    def children(self, names, **options):
        return [fdn.Child(self.worker, name=name, **options) for name in names]

    def places(self):
        return sorted((name, node) for name, node, *_ in self.running.values())

    async def end(self, name, error=KeyError, wait_s=1):
        self.log.clear()
        [ending] = [it[2] for it in self.running.values() if it[0] == name]
        ending.set_exception(error("title")) if error else ending.set_result(None)
        await asyncio.sleep(wait_s)
        return " ".join(self.log)


async def kinds(node):
    return [each.id for each in await node.problems.ls() if each.kind != "resource_full"]


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize(
    ("strategy", "restart", "error", "expected"),
    [
        ("one_for_one", "permanent", KeyError, "-b +b"),
        ("one_for_all", "permanent", KeyError, "-b -d -c -a +a +b +c +d"),
        ("rest_for_one", "permanent", None, "-b -d -c +b +c +d"),
        ("rest_for_one", "transient", SystemExit, "-b -d -c +b +c +d"),
        ("one_for_all", "transient", None, "-b"),
        ("one_for_all", "temporary", KeyError, "-b"),
    ],
)
@virtual
async def test_a_death_restarts_children_according_to_the_strategy(strategy, restart, error, expected):
    crew = Crew()
    async with Cluster(1, app=crew.app) as cluster:
        tree = await cluster[0].spawn(fdn.Supervisor("t", *crew.children("abcd", restart=restart), strategy=strategy))
        await cluster.advance(1)
        assert crew.log == ["+a", "+b", "+c", "+d"]
        assert await crew.end("b", error) == expected
        await tree.stop()
        assert not crew.running


class Mute(Exception):
    def __str__(self):
        raise RuntimeError("no text")


@pytest.mark.parametrize(
    ("error", "reason"),
    [(lambda _: OSError("caf\udce9"), "OSError: caf?"), (Mute, "Mute: <Mute whose __str__ raised RuntimeError>")],
)
@virtual
async def test_a_child_whose_error_has_no_valid_text_is_restarted_and_named(error, reason, caplog):
    caplog.set_level("CRITICAL", "fdn")  # xdist cannot send a captured log with such a text
    crew = Crew()
    async with Cluster(1, app=crew.app) as cluster:
        tree = await cluster[0].spawn(fdn.Supervisor("t", *crew.children("a")))
        await cluster.advance(1)
        assert await crew.end("a", error) == "-a +a"
        assert (await tree.children())[1].reason == reason


@virtual
async def test_a_change_stops_and_starts_only_the_children_that_differ(tmp_path):
    crew = Crew()

    def described(names, **changed):
        children = [fdn.Child(crew.worker, changed.get(name), name=name) for name in names]
        return fdn.Supervisor("t", fdn.Supervisor("in", *children), strategy="one_for_all", restarts_max=0)

    async def effect(*acts):
        crew.log.clear()
        for act in acts:
            await act
        await cluster.advance(2)
        return " ".join(crew.log)

    async with Cluster() as cluster:
        node = await cluster.start("n1", crew.app, data_dir=tmp_path)
        tree = node.children.tree("t")
        assert await effect(node.spawn(described("ab"), change=True)) == "+a +b"
        assert await effect(tree.scale("in/b", 3)) == "+b.1 +b.2"
        assert await effect(node.spawn(described("ab"), change=True), node.spawn(described("ab"))) == ""
        assert await effect(tree.scale("t/in/b", 2)) == "-b.2"
        assert await effect(node.spawn(described("acb", a=uuid.uuid4()), change=True)) == "-b.1 -a +a +c"
        assert await effect(tree.change(described("xy"))) == "-b -c -a +x +y"
        for act, error in (
            (tree.scale("in/z", 2), fdn.NotFound),
            (tree.scale("in/x", 0), fdn.BadRequest),
            (tree.change(fdn.Supervisor("other", crew.worker)), fdn.BadRequest),
            (tree.change(described("xx")), fdn.BadRequest),
            (tree.change(fdn.Supervisor("t", fdn.Child("wroker"))), fdn.NotFound),
            (node.spawn(described("ab")), fdn.Conflict),
        ):
            with pytest.raises(error):
                await act
        await tree.change(described("z"))
        cluster.kill("n1")  # before x and y have reported their ends
        tree = (await cluster.start("n1", crew.app, data_dir=tmp_path)).children.tree("t")
        await cluster.advance(10)
        assert [(it.path, it.state) for it in await tree.children()][2:] == [("t/in/z", "running")]
        await tree.stop()
        with pytest.raises(fdn.Conflict, match="has ended"):
            await tree.scale("in/z", 2)


@virtual
async def test_a_supervisor_escalates_after_growing_pauses_and_a_failed_tree_is_a_problem():
    crew = Crew()
    inner = fdn.Supervisor("inner", *crew.children("a"), restarts_max=3, backoff=1)
    spec = fdn.Supervisor("t", inner, *crew.children("b"), strategy="rest_for_one", restarts_max=1)
    async with Cluster(1, app=crew.app) as cluster:
        node = cluster[0]
        tree = await node.spawn(spec)
        await cluster.advance(1)
        for expected in ("-a -b +a +b", "-a -b"):
            for pause_s in (1, 2, 4):
                assert await crew.end("a", wait_s=pause_s - 0.2) == "-a"
                await cluster.advance(0.4)
            assert await kinds(node) == ["restart_storm:t/inner"]
            assert await crew.end("a", wait_s=5) == expected
        assert await kinds(node) == ["tree_failed:t"]
        deaths = [each async for each in tree.monitor()]
        assert [each.number for each in deaths] == [*range(1, 14)]
        assert [each.path for each in deaths if each.kind == "escalated"] == ["t/inner", "t/inner", "t"]
        assert deaths[0].reason == "KeyError: 'title'"
        await node.spawn(spec)
        await cluster.advance(5)
        assert (crew.places(), await kinds(node)) == ([("a", "n1"), ("b", "n1")], [])


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("victim", ["n1", "n2", "n3"])
@virtual
async def test_a_tree_outlives_any_node_and_a_monitor_hears_each_death_once(victim):
    crew, order = Crew(), uuid.uuid4()
    async with Cluster(3, app=crew.app, expect=3, consensus=_CALM) as cluster:
        await cluster.advance(2)
        spec = fdn.Supervisor("t", fdn.Child(crew.worker, order, name="w", count=6), restarts_max=0)
        await cluster[victim].spawn(spec)
        survivor = cluster["n2" if victim == "n1" else "n1"]
        tree = await survivor.spawn(spec)
        await cluster.advance(2)
        assert sorted(node for _, node in crew.places()) == ["n1", "n1", "n2", "n2", "n3", "n3"]
        heard = asyncio.create_task(_collect(tree))
        cluster.kill(victim)
        await cluster.advance(10)
        places = [each.node for each in await tree.children() if each.runs == "worker"]
        assert (len(places), places.count(survivor.name), victim in places) == (6, 3, False)
        assert {each[3] for each in crew.running.values()} == {order}
        await tree.stop()
        assert [each.kind for each in await heard] == ["lost"] * 2 + ["stopped"] * 6


@pytest.mark.long
@virtual
async def test_a_node_that_is_cut_off_or_drains_gives_up_its_children():
    crew = Crew()
    async with Cluster(3, app=crew.app, expect=3, consensus=_CALM) as cluster:
        await cluster.advance(2)
        await cluster[0].spawn(fdn.Supervisor("t", fdn.Child(crew.worker, name="w", count=3)))
        await cluster.advance(2)
        cluster.partition(["n1", "n2"], ["n3"])
        await cluster.advance(25)
        assert sorted(node for _, node in crew.places()) == ["n1", "n1", "n2"]
        cluster.heal()
        await cluster.advance(10)
        await cluster["n1"].close()
        await cluster.advance(3)
        assert [name for name, node in crew.places() if node != "n1"] == ["w.0", "w.1", "w.2"]


@virtual
async def test_a_child_runs_where_it_is_wanted_and_comes_back_with_its_cluster(tmp_path):
    crew = Crew()
    async with Cluster(1, app=crew.app, data_dir=str(tmp_path)) as cluster:
        async with cluster.client() as client:
            await client.spawn("worker", on="n1")
            await client.spawn(fdn.Child(crew.worker, name="g", match="gpu"), name="t")
        await cluster.advance(12)
        assert (crew.places(), await kinds(cluster[0])) == ([("worker", "n1")], ["child_without_node:t/g"])
        await cluster[0].close()
        await cluster.start("n1", tags=["gpu"])
        await cluster.advance(5)
        assert crew.places() == [("g", "n1"), ("worker", "n1")]


@pytest.mark.long
@virtual
async def test_a_lost_child_that_finds_no_node_at_once_is_a_problem_and_starts_later():
    crew = Crew()
    async with Cluster(3, app=crew.app, expect=3, consensus=_CALM) as cluster:
        await cluster.advance(2)
        await cluster.start("n4", tags=["gpu"])
        await cluster[0].spawn(fdn.Child(crew.worker, name="g", match="gpu"), name="t")
        await cluster.advance(2)
        await cluster["n4"].close()
        await cluster.advance(15)
        assert "child_without_node:t/g" in await kinds(cluster[0])
        await cluster.start("n5", tags=["gpu"])
        await cluster.advance(3)
        assert crew.places() == [("g", "n5")]


@virtual
async def test_a_monitor_outlasts_a_lost_connection_but_not_a_long_outage(monkeypatch):
    crew, losses = Crew(), [fdn.Unreachable("the node drains"), fdn.NoQuorum("one voter of three")]
    async with Cluster(1, app=crew.app) as cluster:
        tree = await cluster[0].spawn(crew.worker)
        await cluster.advance(1)
        await tree.stop()
        ask = tree._send_request

        async def unsteady(*args):
            if losses:
                raise losses.pop()
            return await ask(*args)

        monkeypatch.setattr(tree, "_send_request", unsteady)
        assert [each.kind for each in await _collect(tree)] == ["stopped"]
        losses += [fdn.Unreachable("no node answers")] * 1000
        with pytest.raises(fdn.Unreachable):
            await _collect(tree)


@virtual
async def test_a_tree_that_cannot_work_is_refused():
    crew = Crew()
    async with Cluster(1, app=crew.app, parts={"supervision": {"children_max": 10}}) as cluster:
        node = cluster[0]
        await node.spawn(crew.worker, name="t")
        for error, words, attempt in (
            (fdn.NotFound, "have worker", lambda: node.spawn("wroker")),
            (fdn.NotFound, "n9", lambda: node.spawn(crew.worker, on="n9")),
            (fdn.NotFound, "tt", node.children.tree("tt").stop),
            (fdn.BadRequest, "UUID", lambda: node.spawn(crew.worker, "soon")),
            (fdn.BadRequest, "registered", lambda: node.spawn(print)),
            (fdn.BadRequest, "permanent, transient", lambda: node.spawn(crew.worker, restart="always")),
            (fdn.BadRequest, "same name", lambda: node.spawn(fdn.Supervisor("u", crew.worker, crew.worker))),
            (fdn.Conflict, "another tree", lambda: node.spawn(crew.worker, uuid.uuid4(), name="t")),
            (fdn.Overloaded, "children_max", lambda: node.spawn(fdn.Child(crew.worker, count=8))),
        ):
            with pytest.raises(error) as raised:
                await attempt()
            assert words in f"{raised.value} {raised.value.hint}"


@virtual
async def test_another_cluster_spawns_and_steers_only_what_is_exported(monkeypatch):
    crew = Crew()

    @crew.app.child
    async def secret():
        await asyncio.Event().wait()

    async with World(monkeypatch) as world:
        west = await world.start("west", "w1", crew.app, east={"exports": ["worker"]})
        east = await world.start("east", "e1", west={"gateways": ["w1"]})
        await west.spawn(secret, name="private")
        await asyncio.sleep(3)
        tree = await east.spawn("worker", cluster="west")
        await asyncio.sleep(1)
        assert [each.node for each in await tree.children()] == ["", "w1"]
        with pytest.raises(fdn.NotFound):
            await east.spawn("secret", cluster="west")
        with pytest.raises(fdn.Denied):
            await east.spawn(fdn.Supervisor("both", crew.worker, secret), cluster="west")
        with pytest.raises(fdn.Denied):
            await east.call("west.worker.stop", {"name": "private"})
        await tree.stop()
        assert [each.kind for each in await _collect(tree)] == ["stopped"]


@pytest.mark.long
def test_a_plain_function_gets_a_process_whose_death_is_a_restart():
    app = fdn.App("crew")

    @app.child
    def fragile(code: int):
        os._exit(code)

    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", data_dir=":temp:") as node:
        tree = node.spawn(fdn.Supervisor("t", fdn.Child(fragile, 7), restarts_max=1))
        deaths = [*tree.monitor()]
    assert [each.kind for each in deaths] == ["raised", "raised", "escalated"]
    assert deaths[0].reason.startswith("WorkerDied")


@pytest.mark.long
def test_a_worker_ends_itself_when_its_node_renews_the_lease_no_more(monkeypatch):
    app = fdn.App("crew")
    monkeypatch.setattr(WorkerLease, "_renew", lambda self, descriptor, tick_s: os.close(descriptor))

    @app.child
    def poller():
        threading.Event().wait(60)

    with fdn.sync.Node(
        app, bind="tcp://127.0.0.1:0", data_dir=":temp:", parts={"supervision": {"silence_s": 1}}
    ) as node:
        [death] = node.spawn(poller, restart="temporary").monitor()
    assert (death.kind, death.reason) == ("lost", "its node was frozen")


@virtual
async def test_a_lifespan_spawns_the_tree_of_its_app():
    crew = Crew()

    @crew.app.lifespan
    async def spawning(node):
        await node.spawn(fdn.Supervisor("t", crew.worker))
        yield

    async with Cluster(1, app=crew.app) as cluster:
        await cluster.advance(2)
        assert crew.log == ["+worker"]


@virtual
async def test_a_child_that_always_raises_is_a_problem_although_its_pauses_exceed_the_window():
    app, is_broken = fdn.App("a"), True

    @app.child
    async def child():
        if is_broken:
            raise OSError("the database is down")
        await asyncio.Event().wait()

    async with Cluster(1, app=app) as cluster:
        await cluster[0].spawn(fdn.Supervisor("t", child, restarts_max=3, within=10, backoff=5))
        await cluster.advance(20)
        for _ in range(5):
            await cluster.advance(4)
            assert await kinds(cluster[0]) == ["restart_storm:t"]
        is_broken = False
        await cluster.advance(30)
        assert await kinds(cluster[0]) == []


@pytest.mark.parametrize(
    ("strategy", "is_temporary", "expected"),
    [("one_for_all", False, "-b +a +b +c"), ("rest_for_one", False, "-b +b +c"), ("one_for_all", True, "-b +a +b")],
)
@virtual
async def test_a_transient_child_that_has_returned_starts_again_with_its_siblings(strategy, is_temporary, expected):
    crew = Crew()
    a, b, c = crew.children("abc", restart="transient")
    inner = fdn.Supervisor("in", fdn.Supervisor("most", c, restart="temporary" if is_temporary else "permanent"))
    async with Cluster(1, app=crew.app) as cluster:
        await cluster[0].spawn(fdn.Supervisor("t", a, b, inner, strategy=strategy))
        await cluster.advance(1)
        assert [await crew.end(name, None) for name in "ac"] == ["-a", "-c"]
        assert await crew.end("b") == expected


@pytest.mark.parametrize(
    ("strategy", "is_nested", "run_s", "expected"),
    [
        ("one_for_one", False, 0, [0, 0, 10, 20]),
        ("one_for_all", False, 0, [0, 0, 10, 20]),
        ("one_for_one", True, 0, [0, 0, 10, 20, 30]),
        ("one_for_all", False, 61, [0, 0, 10, 20, 30, 30]),  # each run outlasts `within`
    ],
)
@virtual
async def test_from_the_third_loss_a_child_pauses_and_its_supervisor_counts(strategy, is_nested, run_s, expected):
    crew, pauses = Crew(), []
    root = fdn.Supervisor("t", *crew.children("a", count=3), *crew.children("b"), strategy=strategy, restarts_max=2)
    async with Cluster(1, app=crew.app) as cluster:
        await cluster[0].spawn(fdn.Supervisor("t", root, restarts_max=1) if is_nested else root)
        await cluster.advance(2)
        while len(pauses) < 6:
            await cluster.advance(run_s)
            cluster.kill("n1")
            node = await cluster.start("n1")
            crew.log.clear()
            began = cluster.now
            await cluster.advance(4)
            if "tree_failed:t" in await kinds(node):
                break
            await until(lambda: "+b" in crew.log, "the children start", timeout_s=60)
            pauses.append((cluster.now - began).seconds // 10 * 10)
        assert pauses == expected
        assert ("child_loses_nodes:t/a" in await kinds(node)) == bool(run_s)


@pytest.mark.parametrize("face", ["node", "client"])
@virtual
async def test_a_program_that_starts_again_adds_no_copy_of_an_unnamed_child(face):
    crew, order, names = Crew(), uuid.uuid4(), []
    async with Cluster(1, app=crew.app) as cluster:
        for orders in ([None, None, order], [order, None, None]):
            async with cluster.client() as client:
                api = cluster[0] if face == "node" else client
                names.append({(await api.spawn(crew.worker, it)).name for it in orders})
            await cluster.stop("n1")
            await cluster.start("n1")
        await cluster.advance(5)
        assert (names[0], len(crew.running)) == (names[1], 3)


@virtual
async def test_a_stopped_tree_frees_its_derived_name():
    crew = Crew()
    async with Cluster(1, app=crew.app) as cluster:
        first = await cluster[0].spawn(crew.worker)
        await cluster[0].children.tree(first.name).stop()
        assert (await cluster[0].spawn(crew.worker)).name == first.name


@virtual
async def test_a_tree_outlasts_a_node_that_keeps_dying_long_after_the_childs_start():
    crew = Crew()
    async with Cluster(1, app=crew.app) as cluster:
        await cluster[0].spawn(fdn.Supervisor("t", *crew.children("a"), restarts_max=1))
        for _ in range(6):
            await until(lambda: "+a" in crew.log, "the child starts", timeout_s=60)
            await cluster.advance(15)
            cluster.kill("n1")
            crew.log.clear()
            await cluster.start("n1")
        await until(lambda: "+a" in crew.log, "the child starts", timeout_s=60)


def test_late_losses_count_if_they_follow_a_child_from_node_to_node():
    spec = fdn.Supervisor("t", fdn.Child("f"), restarts_max=1)._spec
    tree = SupervisionTree(spec, {})
    for number in range(4):
        assert tree.root.record.state != "failed"
        tree.step(number * 40.0, lambda child: True)
        tree.leaves[0].record.node_name = f"n{number % 2}"
        tree.on_node_death(tree.leaves[0], "gone", number * 40.0 + 20)
    assert tree.root.record.state == "failed"


@virtual
async def test_unnamed_spawns_stay_apart_for_jobs_other_headers_and_changed_trees():
    crew = Crew()
    async with Cluster(2, app=crew.app) as cluster:
        names = set()
        for node in cluster:
            for restart in ("transient", "temporary"):
                names.add((await node.spawn(crew.worker, restart=restart)).name)
            with fdn.headers({"tenant": node.name}):
                names.add((await node.spawn(crew.worker)).name)
            tree = await node.spawn(crew.worker)
            await tree.change(fdn.Supervisor(tree.name, *crew.children("a")))
            names.add(tree.name)
        assert len(names) == 8


@pytest.mark.long
def test_the_command_restarts_a_failed_tree_with_its_counts_and_headers(caplog):
    caplog.set_level("INFO", "fdn.services.supervision")
    app, seen, is_mended = fdn.App("a"), queue.SimpleQueue(), threading.Event()
    must_fail = threading.Event()

    @app.child
    async def child():
        if is_mended.is_set():
            seen.put(dict(current_scope().headers))
            await asyncio.Event().wait()
        await asyncio.to_thread(must_fail.wait, 30)

    supervisor = fdn.Supervisor("t", child, restarts_max=0)
    with fdn.sync.Node(app, bind="tcp://127.0.0.1:0", data_dir=":temp:") as node:
        with fdn.headers({"tenant": "a"}):
            tree = node.spawn(supervisor)
        tree.scale("child", 2)
        must_fail.set()
        assert "escalated" in [it.kind for it in tree.monitor()]
        is_mended.set()
        command = [sys.executable, "-m", "fdn", "actor", "tree", "t", "--restart"]
        subprocess.run(command, env=os.environ | {"FDN_JOIN": node.endpoint}, check=True, timeout=60)
        assert [seen.get(timeout=30), seen.get(timeout=30)] == [{"tenant": "a"}] * 2
        node.spawn(supervisor)  # the description from before the scaling is no conflict
    assert "the tree t had ended, and is spawned again" in caplog.messages


async def _collect(tree):
    return [each async for each in tree.monitor()]


@virtual
async def test_the_list_names_a_wedged_node_and_the_log_a_possible_overlap(caplog):
    crew = Crew()
    async with Cluster(1, consensus=_CALM) as cluster:
        host = await cluster.start("n2", crew.app, stateless=True)
        await host.spawn(crew.worker, name="t")
        tree = cluster[0].children.tree("t")
        await cluster.advance(2)
        wedge(host)
        await cluster.advance(20)
        assert (await tree.children())[1].reason == "the event loop of n2 is blocked; restart that node"
        unwedge(host)
        await cluster.advance(2)
        assert (await tree.children())[1].reason == ""
        cluster.partition(["n1"], ["n2"])
        await until(lambda: "may run twice" in caplog.text, "the leader logs the overlap")


@virtual
async def test_children_outlast_leader_changes_that_each_delay_a_report(monkeypatch):
    crew, on_report = Crew(), TreeStore._on_report

    async def after_a_leader_change(store, node, report):
        await asyncio.sleep(4)  # the next leader then holds its reply for the whole of `wait_s` again
        return await on_report(store, node, report)

    async with Cluster(1, app=crew.app, consensus=_CALM) as cluster:
        await cluster[0].spawn(crew.worker)
        await until(lambda: crew.running)
        monkeypatch.setattr(TreeStore, "_on_report", after_a_leader_change)
        await cluster.advance(30)
        assert crew.log == ["+worker"]
