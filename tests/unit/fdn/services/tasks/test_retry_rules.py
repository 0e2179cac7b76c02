"""Tasks and steps retry by one rule, in every place: chosen errors, requests, and new arguments."""

import asyncio
import contextlib
import uuid

import pytest

import fdn
from fdn.testing import Cluster, eager_tasks, virtual

PLACES = pytest.mark.parametrize("place", ["task", "client", "step", "eager"])
KEY = uuid.UUID(int=7)


class Later(fdn.RetryAfter):
    pass


@contextlib.asynccontextmanager
async def running(place, function, interceptors=(), **options):
    """Yield a function that runs `function` in a place, and returns its result or its error."""
    app = fdn.App("retries", interceptors=interceptors)
    if place == "step":

        @app.workflow
        async def job(flow: fdn.Flow, *args, **kwargs):
            return await flow.step(function, *args, **kwargs, **options)
    else:
        job = (fdn.App("worker") if place == "client" else app).task(**options)(function)

    async def outcome(*args, **kwargs):
        try:
            if place == "eager":
                with eager_tasks():
                    return job.delay(*args, **kwargs).get()
            return await (await cluster[0].submit(job, *args, kwargs=kwargs)).result(600)
        except Exception as error:
            return error

    async with Cluster(0 if place == "eager" else 1, app=app) as cluster:
        if place == "client":
            await cluster.client().work(job)
        yield outcome


@pytest.mark.long(keep_one_in=5)
@PLACES
@pytest.mark.parametrize(
    ("options", "retried"),
    [
        ({}, {"ConnectionError", "OSError", "KeyError", "RetryAfter", "Later"}),
        ({"retry_on": OSError}, {"ConnectionError", "OSError", "RetryAfter", "Later"}),
        (
            {"retry_on": [OSError, KeyError], "no_retry": ConnectionError},
            {"OSError", "KeyError", "RetryAfter", "Later"},
        ),
        ({"retry_on": fdn.RetryAfter}, {"RetryAfter", "Later"}),
        ({"no_retry": Exception}, {"RetryAfter", "Later"}),
        ({"no_retry": (Exception, Later)}, {"RetryAfter"}),
        ({"no_retry": fdn.RetryAfter}, {"ConnectionError", "OSError", "KeyError"}),
    ],
)
@virtual
async def test_only_chosen_errors_and_requests_are_retried(place, options, retried):
    kinds = {it.__name__: it for it in (ConnectionError, OSError, KeyError, fdn.RetryAfter, Later)}
    runs, last = dict.fromkeys(kinds, 0), dict.fromkeys(kinds, 0)

    class Hook(fdn.Interceptor):
        @contextlib.contextmanager
        def on_run(self, run):
            try:
                yield
            finally:
                if "kind" in run.arguments and run.is_last_attempt:
                    last[run.arguments["kind"]] += run.attempt

    async def fail(kind: str) -> None:
        runs[kind] += 1
        raise kinds[kind](1)

    async with running(place, fail, [Hook()], retries=2, **options) as outcome:
        for kind in kinds:
            assert isinstance(await outcome(kind), Exception)
    assert runs == {it: 3 if it in retried else 1 for it in kinds}
    assert place == "client" or last == runs


@pytest.mark.parametrize("place", ["task", "client", "step"])
@pytest.mark.parametrize(("chosen", "count"), [(fdn.RetryAfter, 1), (fdn.DeadlineExceeded, 3)])
@virtual
async def test_a_timeout_is_retried_only_if_it_is_chosen(place, chosen, count):
    runs = []

    async def hang() -> None:
        runs.append(1)
        await asyncio.sleep(5)

    async with running(place, hang, retries=2, retry_on=chosen, timeout=1) as outcome:
        assert isinstance(await outcome(), fdn.DeadlineExceeded)
    assert len(runs) == count


@PLACES
@pytest.mark.parametrize("size", [1, 50_000])
@virtual
async def test_new_arguments_hold_for_all_later_runs(place, size):
    runs = []

    async def send(task: fdn.TaskContext, to: list[str], subject: str, *, key: uuid.UUID | None = None) -> str:
        runs.append((to, subject, key))
        if task.attempt == 1:
            raise fdn.RetryAfter(2, args=[to[1:]])
        if task.attempt == 2:
            raise OSError
        if task.attempt == 3:
            raise fdn.RetryAfter(2, kwargs={"key": KEY})
        return subject

    rest = ["b" * size]
    async with running(place, send, retries=3) as outcome:
        assert await outcome(["a", *rest], subject="hi") == "hi"
    assert runs == [(["a", *rest], "hi", None), (rest, "hi", None), (rest, "hi", None), (rest, "hi", KEY)]


@PLACES
@virtual
async def test_new_arguments_replace_all_variable_arguments(place):
    async def send(*to: str, **labels: int) -> list:
        if to or labels:
            raise fdn.RetryAfter(0, args=to[1:], kwargs={} if len(to) == 1 else None)
        return [to, labels]

    async with running(place, send, retries=2) as outcome:
        assert await outcome("a", "b", size=1) == [[], {}]


@PLACES
@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ({"args": [5]}, "do not fit"),
        ({"kwargs": {"too": "b"}}, "do not fit"),
        ({"args": "abc"}, "takes a tuple"),
        ({"args": [object()]}, "argument 1 of RetryAfter"),
        ({"args": ["b" * 300_000]}, "submit a new task"),
    ],
)
@virtual
async def test_arguments_that_cannot_be_stored_fail_the_work_and_repeat_nothing(place, given, reason):
    runs = []

    async def send(to: str) -> None:
        runs.append(to)
        raise fdn.RetryAfter(1, **given)

    async with running(place, send, retries=3) as outcome:
        await asyncio.sleep(5)
        assert reason in str(await outcome("a"))
    assert runs == ["a"]


@pytest.mark.long
@virtual
async def test_new_arguments_survive_the_loss_of_any_node_and_keep_the_id_and_the_key():
    app, runs = fdn.App("mail"), []

    @app.task(retries=1, per="user", ordered=True)
    async def send(user: str, to: list[str], moves: bool = False) -> None:
        runs.append(to)
        if len(to) > 1:
            raise fdn.RetryAfter(60, args=["bob" if moves else user, to[1:]])

    @app.workflow
    async def notify(flow: fdn.Flow) -> None:
        async def unlimited(user: str, to: list[str], moves: bool = False) -> None:
            await send(user, to, moves)

        await flow.step(unlimited, "ann", ["c", "d"], retries=1)

    async with Cluster(3, app=app) as cluster:
        client = cluster.client()
        stored = [await client.submit(send, "ann", ["a", "b"], id="1"), await client.submit(notify)]
        await cluster.advance(5)
        await client.submit(send, "ann", ["a", "b"], id="1")
        for name in ("n1", "n2", "n3"):
            await cluster.stop(name)
            await cluster.start(name)
            await cluster.advance(5)
        for run in stored:
            await run.result(600)
        assert sorted(runs) == [["a", "b"], ["b"], ["c", "d"], ["d"]]
        with pytest.raises(fdn.BadRequest, match="changes user"):
            await (await client.submit(send, "ann", ["a", "b"], True)).result(600)


@virtual
async def test_a_steps_own_parameter_retry_on_stays_an_argument():
    async def fetch(retry_on: list[int]) -> list[int]:
        return retry_on

    async with running("step", fetch) as outcome:
        assert await outcome(retry_on=[503]) == [503]


@pytest.mark.parametrize("options", [{"retry_on": OSError}, {"retry_on": "OSError", "retries": 1}])
def test_retry_on_needs_classes_and_retries(options):
    with pytest.raises(fdn.ConfigError, match="retry_on="):
        fdn.App().task(name="job", **options)(lambda: None)
