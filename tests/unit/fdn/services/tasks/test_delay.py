"""`delay` and `apply_async` on a node and under `eager_tasks`, and what a hook learns of a task."""

import asyncio
import datetime
import functools
import inspect
import pickle
import uuid
from unittest import mock

import pytest

import fdn
import fdn.sync
import fdn.testing
from fdn.scopes.submissions import confirmed
from fdn.testing import Cluster, virtual

app = fdn.App("delay")


def in_handler(test):
    """Run a test as a handler, because `delay` raises elsewhere on the node's loop."""

    @functools.wraps(test)
    async def run(*args, **kwargs):
        await confirmed(test(*args, **kwargs))

    return run


@app.task
def add(x: int, id: int = 0) -> int:
    return x + id


@app.task
def from_thread() -> int:
    return add.delay(1, id=2).get()


@app.task
async def from_loop() -> int:
    return await add.delay(1, id=2).aget()


@app.task
def through_node(node: fdn.sync.Node) -> int:
    return node.submit("add", 3).result()


@app.task
async def fire(x: int) -> None:
    add.apply_async((x,), task_id="fired")


@app.task
def loose(**kwargs):
    return kwargs


@app.workflow
async def flowing(in_step: bool, flow: fdn.Flow) -> int:
    return await (flow.step(from_loop) if in_step else from_loop())


def test_a_task_stays_a_function_whose_methods_can_be_patched():
    assert inspect.isfunction(add)
    assert pickle.loads(pickle.dumps(add)) is add  # noqa: S301
    with mock.patch(f"{__name__}.add.apply_async", autospec=True) as patched:
        add.delay(1, id=2)
    patched.assert_called_once_with((1,), {"id": 2})
    with mock.patch(f"{__name__}.add", autospec=True):
        add.delay(1)
        add.delay.assert_called_once_with(1)


def test_a_wrapper_gets_its_own_delay_and_a_programs_attribute_stays(eager_tasks):
    wrapper = functools.wraps(add)(lambda x: -x)
    wrapper.delay_on_commit = 5
    fdn.App().task(name="negate")(wrapper)
    assert (wrapper.delay(1).get(), wrapper.delay_on_commit) == (-1, 5)


@pytest.mark.usefixtures("agreeing")  # a node of another cluster in this process
@virtual
@in_handler
async def test_delay_uses_the_running_node_from_every_place(caplog):
    async with Cluster(1, app=app) as cluster:
        for handle in (from_thread.delay(), from_loop.delay(), flowing.delay(True)):
            assert await asyncio.to_thread(handle.get) == await handle.aget() == 3
            assert str(uuid.UUID(handle.id)) == handle.id
        with pytest.raises(fdn.Error, match="cannot block"):
            handle.get()
        with pytest.raises(fdn.BadRequest, match="each replay"):
            await flowing.delay(False).aget()
        await fire.delay(1).aget()
        with pytest.raises(fdn.Conflict):  # the refused submission fails the task that has made it
            await fire.delay(2).aget()
        assert "the submission of task add fired has failed" in caplog.text
        await cluster[0].submit(loose, id=1, kwargs={})
        with pytest.raises(fdn.BadRequest, match="kwargs="):
            await cluster[0].submit(loose, id=2)


@virtual
async def test_a_node_stores_the_submissions_of_its_lifespan_before_it_stops():
    living, handles = fdn.App(), []

    @living.lifespan
    async def submit_twice(node):
        handles.append(add.delay(1))
        yield
        handles.append(add.delay(2))

    async with Cluster(3) as cluster:
        await cluster.start("n4", living)
        await cluster.stop("n4")
        assert [(await cluster[0].tasks.get(it.id)).args for it in handles] == [[1], [2]]


@virtual
@in_handler
async def test_expires_counts_from_the_call():
    async with Cluster(1, app=app):
        assert await add.apply_async([1], countdown=5, expires=8).aget() == 1
        for options in ({"countdown": 10, "expires": 5}, {"expires": -1}, {"expires": "2001-01-01T00:00"}):
            with pytest.raises(fdn.Cancelled):
                await add.apply_async([1], **options).aget()


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"eta": datetime.datetime(2100, 1, 1)}, {"at": 4102444800}),
        ({"eta": "2100-01-01T01:00+01:00", "countdown": 0}, {"at": 4102444800}),
        ({"eta": datetime.datetime(2100, 1, 1), "countdown": 3}, {"at": 0, "after_s": 3}),
        ({"countdown": -3, "priority": 9, "task_id": 7, "expires": None}, {"after_s": 0, "priority": 9, "id": "7"}),
    ],
)
def test_the_options_have_celerys_meaning(eager_tasks, options, expected):
    add.apply_async(kwargs={"x": 1}, **options)
    assert vars(eager_tasks[0]).items() >= expected.items()


@pytest.mark.parametrize(
    "call", [{"args": [1], "queue": "a"}, {"args": "1"}, {"args": [object()]}, {"args": ["a"]}, {}]
)
def test_a_bad_call_raises_and_submits_nothing(eager_tasks, call):
    with pytest.raises(fdn.BadRequest):
        add.apply_async(**call)
    assert eager_tasks == []


def test_an_eager_task_reads_its_priority_and_its_times(eager_tasks):
    @fdn.App().task
    def describe(me: fdn.TaskContext) -> tuple[int, bool, float]:
        return me.priority, me.submitted_at > 0, me.start_at

    eta = datetime.datetime(2040, 1, 1, tzinfo=datetime.UTC)
    assert describe.apply_async(priority=3, eta=eta).get() == (3, True, eta.timestamp())


def test_eager_tasks_run_at_once_through_the_encoding(eager_tasks):
    assert [it.delay().result for it in (from_thread, from_loop, through_node)] == [3, 3, 3]
    assert [it.name for it in eager_tasks] == ["from_thread", "add", "from_loop", "add", "through_node", "add"]
    assert loose.delay(pair=(1, 2)).get() == {"pair": [1, 2]}
    unstorable = fdn.App().task(name="unstorable")(lambda: object())
    assert isinstance(unstorable.delay().result, fdn.BadRequest)
    with pytest.raises(fdn.Error, match="has not run"):
        flowing.delay(True).get()
    with fdn.testing.eager_tasks(propagate=True) as inner:
        client = fdn.sync.Client("memory://absent")
        client.tasks.submit_many(fire, [(1,)])
        with pytest.raises(fdn.BadRequest):
            client.submit(unstorable)
    assert [it.state for it in inner] == ["succeeded", "succeeded", "failed"]


@pytest.mark.parametrize("place", ["eager", "thread", "loop", "step"])
@virtual
@in_handler
async def test_a_hook_reads_the_arguments_the_result_and_the_last_attempt(place):
    seen = []

    class Hook(fdn.Interceptor):
        def on_run(self, run):
            try:
                yield
            finally:
                assert "secret" not in repr(run)
                if run.kind != "workflow":
                    seen.append((run.arguments, run.result, run.is_last_attempt))

    def plain(word: str, task: fdn.TaskContext) -> str:
        if task.attempt == 1:
            raise KeyError if word == "fatal" else OSError
        return word.upper()

    async def awaited(word: str, task: fdn.TaskContext) -> str:
        return plain(word, task)

    async def stepping(word: str, flow: fdn.Flow) -> str:
        return await flow.step(plain, word, retries=1, no_retry=KeyError)

    hooked = fdn.App(interceptors=[Hook()])
    task = hooked.task(retries=1, no_retry=KeyError)(awaited if place == "loop" else plain)
    task = hooked.workflow(stepping) if place == "step" else task
    if place == "eager":
        with fdn.testing.eager_tasks():
            assert task.delay("secret").successful()
            assert task.delay(word="fatal").failed()
    else:
        async with Cluster(1, app=hooked):
            await task.delay("secret").aget()
            with pytest.raises(fdn.RemoteError):
                await task.delay(word="fatal").aget()
    secret = {"word": "secret"}
    assert seen == [(secret, None, False), (secret, "SECRET", True), ({"word": "fatal"}, None, True)]
