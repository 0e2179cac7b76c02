"""The everyday options of tasks, in virtual time: pauses, unique keys, expiry, limits of keys, groups and schedules."""

import asyncio
import collections
import datetime
import inspect
import itertools
import time
import types
from typing import Any

import pytest

import fdn
from fdn.cli.root import run as run_command
from fdn.services.partitions.tenant import partition_of
from fdn.services.tasks.commands import parse_arguments
from fdn.services.tasks.face.task_sender import TaskSender
from fdn.services.tasks.requests import CountTasks
from fdn.testing import Cluster, until, virtual
from fdn.values.stored_arguments import fits_parameters, outline_parameters


def now() -> float:
    return asyncio.get_running_loop().time()


def rows_of(node: fdn.Node) -> list[str]:
    leaders = node._parts.get("partitions").local_tenants("tasks").values()
    keys = (key for leader in leaders for key, _ in leader._table.scan("a", "z", 1000))
    return sorted(key for key in keys if not key.startswith(("order/", "runner/")))  # no task owns these rows


@virtual
async def test_a_paused_name_starts_nothing_over_a_restart_and_reports_it():
    app = fdn.App()

    @app.task
    async def mail(seconds: float) -> None:
        await asyncio.sleep(seconds)

    async with Cluster(1, app=app, parts={"tasks": {"backlog_s": 20}}) as cluster:
        tasks = cluster.client().tasks
        begun = await tasks.submit(mail, [3])
        await asyncio.sleep(1)
        assert [await tasks.pause(mail), await tasks.pause("mail")] == [True, False]
        with pytest.raises(fdn.NotFound):
            await tasks.pause("mial")
        held = await tasks.submit(mail, kwargs={"seconds": 0})
        await begun.result()
        assert [(it.id, it.level) for it in await cluster[0].problems.ls()] == [("task_paused:mail", "notice")]
        cluster.kill(0)
        node = await cluster.start(0)
        await asyncio.sleep(30)
        assert [it.level for it in await node.problems.ls() if it.kind.startswith("task")] == ["warning"]
        assert await held.status() == "waiting"
        assert await node.tasks.resume(mail)
        await held.result(1)


@virtual
async def test_one_unfinished_task_stands_for_all_with_its_unique_key():
    app, runs = fdn.App(), list[Any]()

    @app.task(unique=True, keep="1m")
    async def index(page: int, fields: dict[str, int] | None = None, data: bytes = b"") -> None:
        runs.append(page)
        await asyncio.sleep(1)
        assert page != 9

    @app.task(unique="user", keep="1m")
    async def digest(user: str, expires: int = 0) -> int:
        await asyncio.sleep(1)
        return expires

    async with Cluster(1) as cluster:
        node, large = cluster[0], bytes(50_000)
        early = [await node.submit(index, 1), await node.submit(index, page=1, fields=None)]  # no node declares it yet
        await cluster.start("worker", app, data_dir="")
        await asyncio.sleep(0.5)
        calls = [(1,), (2, {"a": 1, "b": 2}), (2, {"b": 2, "a": 1}), (3, None, large), (3, None, large)]
        ids = await node.tasks.submit_many("index", calls)
        assert [it.is_merged for it in early] == [False, True]
        assert [ids[0], ids[2], ids[4]] == [early[1].id, ids[1], ids[3]]
        await node.tasks.group(index, ids).results()
        assert not (await node.submit(index, 1)).is_merged
        keyed = [await node.submit(index, page, unique="all", after=0.1) for page in (4, 5)]
        await keyed[1].result()
        assert runs == [1, 2, 3, 1, 4]
        keyed = [await node.submit(digest, "ann", expires=it, after=0.1) for it in (7, 8)]
        assert [await it.result() for it in keyed] == [7, 7]
        for _ in range(2):
            with pytest.raises(fdn.RemoteError):
                await (await node.submit(index, 9)).result()
        assert await node.tasks.retry_all(index) == 2
        await asyncio.sleep(0.5)
        assert [(it.running, it.scheduled) for it in await node.tasks.counts(index)] == [(1, 1)]
        await cluster.skip("2h")
        assert rows_of(node) == ["n/digest", "n/index"]


@virtual
async def test_a_debounced_task_takes_the_last_arguments_and_loses_no_submission():
    app, runs = fdn.App(), list[tuple[int, int]]()

    @app.task(unique="page", debounce="2s")
    async def index(page: str, version: int) -> None:
        runs.append((version, round(now() - began)))
        await asyncio.sleep(5)

    async with Cluster(1, app=app) as cluster:
        await (await cluster[0].submit("index", "warm", 0, after="1d")).cancel()
        began = now()
        for version, pause_s in enumerate((1, 1, 3, 1, 14)):
            await cluster[0].submit(index, "home", version)
            await asyncio.sleep(pause_s)
        assert runs == [(2, 4), (4, 9)]  # the second run follows the first
        for version in range(25):
            await cluster[0].submit(index, "home", version)
            await asyncio.sleep(0.99)
        assert runs[2:] == [(20, 40)]  # at ten times the pause


@pytest.mark.long
@virtual
async def test_no_run_begins_after_the_expiry_and_a_task_chooses_its_pause():
    app, starts = fdn.App(), list[float]()

    @app.task(retries=5, expires="1m")
    async def fetch(pause: str) -> None:
        starts.append(now())
        raise fdn.RetryAfter(pause)

    async with Cluster(1) as cluster:
        node = cluster[0]
        soon = cluster.now + datetime.timedelta(seconds=5)
        for run in [await node.submit(fetch, "1", expires=it) for it in ("3s", soon)]:
            with pytest.raises(fdn.Cancelled, match="has expired"):
                await run.result(10)
        await cluster.start("worker", app, data_dir="")
        await asyncio.sleep(1)
        with pytest.raises(fdn.Cancelled, match="has expired"):
            await (await node.submit("fetch", "25", after="1m")).result()
        assert [round(later - start) for start, later in itertools.pairwise(starts)] == [25, 25]
        assert (await node.tasks.counts())[0].totals["expired"] == 3
        assert await run.retry()
        with pytest.raises(fdn.RemoteError, match="asks for a retry in 1 s"):
            await run.result()
    assert fdn.RetryAfter("Wed, 21 Oct 2015 07:28:00 GMT").pause_s == 0


def blocks() -> str:
    try:
        while True:
            time.sleep(0.01)
    except fdn.SoftTimeout:
        return "cleaned up"


async def waits() -> str:
    try:
        await asyncio.sleep(60)
    except fdn.SoftTimeout:
        await asyncio.sleep(0.01)
    return "cleaned up"


@virtual
async def test_an_interruption_expires_no_workflow_that_has_begun():
    app, effects = fdn.App(), list[str]()

    async def charge() -> None:
        effects.append("charge")

    async def refund(*_: Any) -> None:
        effects.append("refund")

    async def pack() -> None:
        effects.append("pack")
        await asyncio.sleep(3)

    @app.workflow
    async def order(flow: fdn.Flow) -> None:
        await flow.step(charge, undo=refund)
        await flow.step(pack)

    async with Cluster(1) as cluster:
        run = await cluster[0].submit(order, expires=5)
        await cluster.start("worker", app, data_dir="")
        await until(lambda: "pack" in effects)
        await asyncio.sleep(1)
        cluster.kill("worker")
        await asyncio.sleep(10)
        await cluster.start("worker")
        await run.result(10)
    assert effects == ["charge", "pack", "pack"]


@virtual
async def test_a_soft_timeout_lets_a_function_clean_up():
    app = fdn.App()
    for function in (blocks, waits):
        app.task(soft_timeout="50ms", timeout="20s")(function)
    app.task(name="careless", soft_timeout="50ms")(lambda: asyncio.sleep(60))
    async with Cluster(1, app=app) as cluster:
        assert [await (await cluster[0].submit(it)).result() for it in (blocks, waits)] == ["cleaned up"] * 2
        with pytest.raises(fdn.SoftTimeout):
            await (await cluster[0].submit("careless")).result()


@pytest.mark.long(keep_one_in=2)
@pytest.mark.parametrize("is_declared_first", [True, False])
@virtual
async def test_keys_take_turns_keep_their_order_and_have_their_own_rate(is_declared_first: bool):
    app, starts = fdn.App(), collections.defaultdict[str, list[Any]](list)

    @app.task(per="user", fair=True, slots=1, keep="1m")
    async def fair(user: str) -> None:
        starts["fair"].append(user)
        await asyncio.sleep(0.1)

    @app.task(per="user", ordered=True, retries=2, keep="1m")
    async def book(user: str, number: int, task: fdn.TaskContext) -> None:
        starts[f"book {user}"].append(number)
        assert number != 1 or task.attempt > 2

    @app.task(per="user", key_rate="2/s", keep="1m")
    async def paced(user: str) -> None:
        starts[user].append(now())

    async with Cluster(1, app=app if is_declared_first else ()) as cluster:
        tasks = cluster[0].tasks
        await asyncio.sleep(3)
        await tasks.submit_many(fair, [("a",)] * 5 + [("b",)] * 2 + [("c",)])
        await tasks.submit_many(book, [(user, number) for number in range(4) for user in "ab"])
        await tasks.submit("book", ("a", 4), priority=None if is_declared_first else 9)
        await tasks.submit_many(paced, [("ann",)] * 6 + [("bob",)] * 6)
        if not is_declared_first:
            await cluster.start("worker", app, data_dir="")
        await asyncio.sleep(15)
        assert "".join(starts["fair"]) == "abcabaaa"
        assert (starts["book a"], starts["book b"]) == ([0, 1, 1, 1, 2, 3, 4], [0, 1, 1, 1, 2, 3])
        gaps = [later - start for user in ("ann", "bob") for start, later in itertools.pairwise(starts[user])]
        assert [round(it, 1) for it in gaps] == [0.5] * 10
        assert abs(starts["ann"][-1] - starts["bob"][-1]) < 0.1
        await cluster.skip("2m")
        assert rows_of(cluster[0]) == ["n/book", "n/fair", "n/paced"]


@pytest.mark.long
@virtual
async def test_names_in_different_partitions_share_a_limit_over_a_failover():
    app, starts, running, peaks = fdn.App(), list[tuple[float, str]](), list[str](), list[int]()

    async def call(task: fdn.TaskContext) -> None:
        starts.append((now(), task.name))

    async def hold(task: fdn.TaskContext) -> None:
        running.append(task.id)
        peaks.append(len(running))
        await asyncio.sleep(0.5)
        running.remove(task.id)

    for name in ("mail", "sms"):
        app.task(name=name, rate="5/s", shared="gateway")(call)
        app.task(name=f"{name}.hold", concurrency=3, shared="database")(hold)
    assert partition_of("mail") != partition_of("sms")
    async with Cluster(3, expect=3) as cluster:
        tasks = (await cluster.start("worker", app, data_dir="")).tasks
        groups = [tasks.group(name, await tasks.submit_many(name, [()] * 20)) for name in app.tasks]
        await asyncio.sleep(3)
        cluster.kill(
            next(
                it
                for it in cluster.nodes
                if partition_of("gateway") in it._parts.get("partitions").local_tenants("tasks")
            )
        )
        await asyncio.gather(*(it.results(30) for it in groups))
    times = [at for at, _ in starts]
    assert min(later - start for start, later in zip(times, times[7:], strict=False)) >= 1
    assert 2 <= times[11] - times[1] < 2.2
    assert collections.Counter(name for _, name in starts[2:12]) == {"mail": 5, "sms": 5}
    assert max(peaks) == 3


@virtual
async def test_a_group_can_be_submitted_again_and_reports_its_progress():
    app, is_broken = fdn.App(), [True]

    @app.task
    async def square(number: int) -> int:
        assert not is_broken or number != 7
        return number * number

    @fdn.task_stub(name="square")
    def stub(number: int) -> int: ...

    async with Cluster(1, app=app) as cluster:
        tasks = cluster.client().tasks
        await tasks.submit_many(stub, [(it,) for it in range(5)], group="squares")
        ids = await tasks.submit_many(stub, ((it,) for it in range(510)), group="squares")
        group = tasks.group(stub, "squares")
        with pytest.raises(fdn.RemoteError):
            await group.results()
        assert await group.progress() == fdn.GroupProgress(total=510, done=510, succeeded=509, failed=1)
        is_broken.clear()
        assert await group.retry() == 1
        assert await group.results() == [it * it for it in range(510)]
        assert (await tasks.counts())[0].totals["submitted"] == len(ids)
        later = tasks.group(stub, await tasks.submit_many(stub, [(1,), (2,)], ids=["a", 2], after="1h"))
        with pytest.raises(fdn.DeadlineExceeded):
            await later.results(1)
        assert await later.cancel() == 2
        with pytest.raises(fdn.NotFound):
            await tasks.group(stub, "square").progress()
        with pytest.raises(fdn.BadRequest, match="1 ids for 2 calls"):
            await tasks.submit_many(stub, [(1,), (2,)], ids=["b"])
        with pytest.raises(fdn.BadRequest, match="Expected `int`"):
            await tasks.submit(stub, ["one"])


@virtual
async def test_schedules_are_added_and_removed_at_run_time():
    app, runs = fdn.App(), list[str]()

    @app.task(keep="1m")
    async def report(customer: str, seconds: float = 0) -> None:
        runs.append(f"{customer} {cluster.now:%H:%M}")
        await asyncio.sleep(seconds)

    async with Cluster(1, app=app, parts={"tasks": {"schedules_max": 2}}) as cluster:
        tasks = cluster[0].tasks
        await tasks.schedule(report, ["acme"], id="acme", cron="30 4 * * *", timezone="Europe/Berlin")
        for _ in range(2):
            await tasks.schedule("report", ["zeta"], id="zeta", every="2h")
            await cluster.skip("1h")
        with pytest.raises(fdn.Overloaded, match="schedules_max"):
            await tasks.schedule(report, ["third"], id=3, every="1h")
        for wrong in ({}, {"cron": "61 * * * *"}, {"cron": "* * * * *", "every": 5}):
            with pytest.raises(fdn.BadRequest):
                await tasks.schedule(report, ["acme"], id="acme", **wrong)
        await asyncio.sleep(1)
        cluster.kill(0)
        tasks = (await cluster.start(0)).tasks
        assert [(it.id, it.args) for it in await tasks.schedules(report)] == [("acme", ["acme"]), ("zeta", ["zeta"])]
        assert [await tasks.unschedule(report, "zeta") for _ in range(2)] == [True, False]
        await cluster.skip("3h")
        assert runs == ["zeta 02:00", "acme 03:30"]
        await tasks.schedule(report, ["slow", 70], id="acme", every="10s")
        await asyncio.sleep(65)
        assert "task_schedule_late:report" in [it.id for it in await cluster[0].problems.ls()]
        await tasks.schedule(report, ["quick"], id="acme", every="10s")
        await asyncio.sleep(18)
        assert [it.split()[0] for it in runs[2:]] == ["slow", "quick"]
        await cluster[0].stop()
        node = await cluster.start(0, fdn.App())
        await node.tasks.cancel_all()
        await node.tasks.forget("report")
        assert rows_of(node) == []


@virtual
async def test_a_schedule_keeps_its_due_time_when_an_ended_run_stops_late():
    app, ids = fdn.App(), list[str]()

    @app.task
    async def report(task: fdn.TaskContext) -> None:
        ids.append(task.id)
        try:
            await asyncio.sleep(5)
        except asyncio.CancelledError:
            await asyncio.sleep(11)

    async with Cluster(1, app=app) as cluster:
        await cluster[0].tasks.schedule(report, id="a", cron="*/10 * * * * *")
        await until(lambda: ids, timeout_s=15)
        await cluster[0].tasks.cancel_all()
        await until(lambda: ids[1:], timeout_s=15)
        assert ids == ["a@2026-01-01T00:00:10Z", "a@2026-01-01T00:00:20Z"]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"debounc": 1}, "no option debounc=.*did you mean debounce="),
        ({"colour": True}, "no option colour=.*it takes name, retries"),
        ({"fair": True}, "need per="),
        ({"per": "user", "rate": "5/s"}, "key_rate="),
        ({"per": "user", "ordered": True, "concurrency": 2}, "one task of a key"),
        ({"per": "user", "key_rate": 0}, "key_rate=0"),
        ({"shared": "gateway"}, "shared= needs"),
        ({"unique": "usr"}, "unique='usr', and no such parameter"),
        ({"expires": "6M"}, "expires="),
        ({"soft_timeout": 5, "timeout": 5}, "shorter"),
    ],
)
def test_a_wrong_option_fails_at_the_decorator(options: dict[str, Any], text: str):
    with pytest.raises(fdn.ConfigError, match=text):
        fdn.App().task(name="work", **options)(lambda user: None)


@pytest.mark.parametrize(
    ("options", "calls", "missing"),
    [
        ({"unique": True}, [(5,), (5,), (6,)], 1),
        ({"unique": True}, [(5,), (6,), (6,)], 2),
        ({"unique": True}, iter([(5,), (6,), (6,)]), 2),
        ({"keep": "1m", "rate": "1/10m"}, [(5,), (5,), (6,)], 0),
    ],
)
@virtual
async def test_a_group_names_a_missing_member(
    options: dict[str, Any], calls: Any, missing: int, caplog: pytest.LogCaptureFixture
):
    app = fdn.App()

    @app.task(**options)
    async def echo(number: int) -> int:
        return number

    async with Cluster(1, app=app) as cluster:
        tasks, text = cluster[0].tasks, f"lacks task echo all/{missing}"
        await tasks.submit_many(echo, calls, group="all")
        await cluster.advance(200)
        for members in ("all", ["all/0", "all/1", "all/2", "all/2"]):
            group = tasks.group(echo, members)
            assert [(it.total, it.missing) for it in [await group.progress(), await group.progress()]] == [(2, 1)] * 2
        assert caplog.text.count(text) == 2
        with pytest.raises(fdn.NotFound, match=text):
            await tasks.group(echo, "all").results()


@virtual
async def test_a_schedule_by_name_warns_of_an_unknown_name_and_of_unfit_arguments(caplog: pytest.LogCaptureFixture):
    app = fdn.App()
    app.task(name="report")(lambda customer, pages=1: None)
    async with Cluster(1, app=app) as cluster:
        tasks = cluster.client().tasks
        await asyncio.sleep(3)
        for name, args in [("report", ["a"]), ("report", []), ("reprot", ["a"]), ("reprot", ["b"])]:
            await tasks.schedule(name, args, id="a", cron="@monthly")
        assert [it for it in caplog.messages if it.startswith("note")] == [
            "note: the schedule's arguments do not fit task report(customer, pages=)",
            'note: no node runs reprot now, so the schedule\'s tasks wait; did you mean "report"?',
        ]
        await asyncio.sleep(3)
        assert [it.id for it in await cluster[0].problems.ls()] == ["task_without_node:reprot"]
        await tasks.unschedule("reprot", "a")
        await asyncio.sleep(15)
        assert not await cluster[0].problems.ls()


@pytest.mark.parametrize(
    "function", [lambda: 0, lambda a, b=1: 0, lambda a, *, b: 0, lambda a, *rest, b=1: 0, lambda a=1, **rest: 0]
)
def test_an_outline_of_parameters_takes_the_calls_that_python_takes(function: Any):
    words = outline_parameters(inspect.signature(function))
    for count, keywords in itertools.product(range(4), ("", "a", "b", "ab", "c")):
        try:
            fits = function(*range(count), **dict.fromkeys(keywords)) == 0
        except TypeError:
            fits = False
        assert fits_parameters(words, count, list(keywords)) == fits, (count, keywords)


@pytest.mark.parametrize("options", [{"rate": "5/M"}, {"per": "user", "key_rate": "5 per 6M"}, {"expires": "20261227"}])
def test_a_value_with_two_readings_is_refused(options: dict[str, Any]):
    with pytest.raises(fdn.ConfigError, match="is ambiguous"):
        fdn.App().task(name="work", **options)(lambda user: None)
    fdn.App().task(name="work", rate="5/m", keep="20261227s", expires=20_261_227)(lambda user: None)


@pytest.mark.parametrize("depth", [800, 5000])
@virtual
async def test_arguments_nest_no_deeper_than_a_reader_can_follow(depth):
    value: list[Any] = []
    for _ in range(depth):
        value = [value]
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.BadRequest, match="cannot be stored"):
            await cluster[0].submit("work", value)


@pytest.mark.parametrize("change", ["pause", "resume", "forget", "cancel_all"])
@virtual
async def test_a_change_of_all_queues_of_a_name_is_refused_if_they_cannot_be_listed(change, monkeypatch):
    sent = []

    async def send_request(self, request):
        if not isinstance(request, CountTasks):
            sent.append(request)
        elif request.name:
            return [types.SimpleNamespace(name="greet", takes=[], queue_of="greet")]
        raise fdn.Denied("no permission to read all names")

    monkeypatch.setattr(TaskSender, "send_request", send_request)
    async with Cluster(1) as cluster:
        with pytest.raises(fdn.Denied):
            await getattr(cluster[0].tasks, change)("greet", **{"state": "waiting"} if change == "cancel_all" else {})
    assert not sent


@virtual
async def test_a_failed_check_of_the_name_fails_no_finished_request(monkeypatch, capsys):
    app, ask = fdn.App(), TaskSender.send_request

    @app.task(name="ship")
    async def ship(order: str) -> str:
        return f"{order} shipped"

    async def ask_without_counts(sender, request, *timeout_s):
        if isinstance(request, CountTasks):
            raise fdn.DeadlineExceeded("the leader has died")
        return await ask(sender, request, *timeout_s)

    monkeypatch.setattr(TaskSender, "send_request", ask_without_counts)
    async with Cluster(1, app=app) as cluster:
        words = ["task", "submit", "ship", "order-17", "--wait", "--join", cluster[0].endpoint, "--timeout", "60s"]
        assert await asyncio.to_thread(run_command, words) == 0
        assert capsys.readouterr().out == '"order-17 shipped"\n'
        assert await cluster[0].tasks.list("ship", state="failed") == []


@pytest.mark.parametrize("option", ["cron", "per", "shared"])
@virtual
async def test_none_switches_a_text_option_off(option):
    app = fdn.App("optional")

    @app.task(**{option: None})
    async def job() -> int:
        return 1

    async with Cluster(1, app=app) as cluster, asyncio.timeout(30):
        assert await (await cluster[0].tasks.submit(job)).result() == 1


def test_a_python_literal_on_the_command_line_gets_a_note(capsys, monkeypatch):
    monkeypatch.setattr("fdn.services.tasks.commands.text_parameters", lambda *_: {"who": 0})
    assert parse_arguments(None, "job", ["None", "dry=False"]) == (["None"], {"dry": "False"})
    assert capsys.readouterr().err == "note: False is sent as text; write false to send Python's False\n"
