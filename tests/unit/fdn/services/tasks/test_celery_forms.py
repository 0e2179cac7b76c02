"""Handles by id, shared tasks, and the answer to each option of Celery that fdn lacks."""

import asyncio
import datetime
import inspect
import uuid
import weakref

import pytest

import fdn
from fdn.declarations import shared_tasks
from fdn.services.tasks.face.celery_options import CELERY_HINTS
from fdn.services.tasks.face.definition import define_task
from fdn.services.tasks.face.task_function import ApplyOptions
from fdn.testing import Cluster, virtual

app = fdn.App("views")
KEY = uuid.UUID(int=7)


@app.task
async def echo_key(key: uuid.UUID, seconds: float = 0) -> uuid.UUID:
    await asyncio.sleep(seconds)
    return key


@pytest.fixture(autouse=True)
def only_own_nodes(monkeypatch):
    """Hide the nodes of the session's fixtures, to which a thread's `delay` could go."""
    monkeypatch.setattr("fdn.node._running", weakref.WeakSet())


@pytest.fixture
def shared_task(monkeypatch):
    monkeypatch.setattr(shared_tasks, "tasks", {})
    return fdn.shared_task


def in_thread(function, *args, **kwargs):
    return asyncio.to_thread(function, *args, **kwargs)


@pytest.mark.parametrize("find", [echo_key.AsyncResult, fdn.AsyncResult])
@virtual
async def test_an_id_gives_the_handle_of_delay(find):
    def view():
        delayed = echo_key.delay(KEY)
        found = find(uuid.UUID(delayed.task_id))
        assert (type(found), found.id) == (type(delayed), delayed.id)
        assert found.get(30, interval=0.1, no_ack=True, disable_sync_subtasks=False, on_message=None) == KEY
        assert (found.state, found.result) == ("SUCCESS", KEY)
        with pytest.raises(fdn.NotFound):
            find("unknown").ready()
        return delayed.id

    async with Cluster(1, app=app):
        assert await find(await in_thread(view)).aget(30) == KEY
    with fdn.testing.eager_tasks():
        assert await find(view()).aget() == KEY


@pytest.mark.parametrize(
    ("countdown", "terminate", "state"), [(30, False, "REVOKED"), (0, False, "SUCCESS"), (0, True, "REVOKED")]
)
@virtual
async def test_only_terminate_revokes_a_running_task(countdown, terminate, state):
    async with Cluster(1, app=app) as cluster:
        handle = await in_thread(echo_key.apply_async, (KEY, 30), countdown=countdown)
        await cluster.advance(2)
        await in_thread(echo_key.AsyncResult(handle.id).revoke, terminate=terminate)
        await cluster.advance(70)
        await in_thread(handle.revoke)
        assert await in_thread(lambda: handle.state) == state


@pytest.mark.parametrize(
    "options",
    [
        {"countdown": 60, "expires": 600},
        {"countdown": 600, "expires": 60},
        {"eta": datetime.datetime(2090, 1, 1), "expires": datetime.timedelta(days=1)},
    ],
)
@virtual
async def test_a_repeated_apply_async_is_no_new_request(options, caplog):
    async with Cluster(1, app=app, strict=True) as cluster:
        for _ in range(2):
            await in_thread(echo_key.apply_async, (KEY,), task_id="once", **options)
            await cluster.advance(5)
        with pytest.raises(fdn.Conflict, match="another priority="):
            await in_thread(echo_key.apply_async, (KEY,), task_id="once", **options | {"priority": 9})
    assert "fdn warning" not in caplog.text


@virtual
async def test_a_node_with_any_app_runs_the_shared_tasks_under_that_apps_hooks(shared_task):
    seen = []

    class Hook(fdn.Interceptor):
        def on_run(self, run):
            seen.append(run.name)
            yield

    @shared_task(retries=1)
    async def double(x: int) -> int:
        return 2 * x

    apps = [fdn.App("other"), fdn.App("site", interceptors=[Hook()])]
    with fdn.testing.eager_tasks():
        assert double.delay(1).get() == 2
    async with Cluster(2, app=apps) as cluster:
        for task in (double, "double"):
            assert await (await cluster.client().submit(task, 2)).result(30) == 4
    assert seen == ["double"] * 3


def test_a_shared_task_takes_no_other_tasks_name(shared_task):
    site = fdn.App("site")
    site.task(name="send")(lambda: None)
    shared_task(name="send")(lambda: None)
    with pytest.raises(fdn.ConfigError, match=r"twice.*name="):
        shared_task(name="send")(lambda: None)
    with pytest.raises(fdn.ConfigError, match=r"also a shared task.*name="):
        fdn.Node(site)


@pytest.mark.parametrize(
    ("option", "form"),
    [("bind", "fdn.TaskContext"), ("ignore_result", "keep="), ("rate_limit", "rate="), ("autoretry_for", "retry_on=")],
)
def test_an_option_of_celery_gets_fdns_form_and_no_list(option, form, eager_tasks):
    uses = [app.task, fdn.shared_task, lambda **it: app.workflow(**it)(echo_key), echo_key.apply_async]
    for use in [*uses, echo_key.delay(KEY).get]:
        with pytest.raises(fdn.Error, match=f"no option {option}=") as refusal:
            use(**{option: True})
        assert form in refusal.value.hint
        assert "it takes" not in refusal.value.hint


def test_each_option_of_the_real_celery_has_a_form():
    celery = pytest.importorskip("celery")
    plain = type(None) | bool | int | str | tuple
    options = {key for key, it in vars(celery.Task).items() if isinstance(it, plain) and not key.startswith("_")}
    for function in (celery.Task.apply_async, celery.Celery.send_task):
        options |= inspect.signature(function).parameters.keys()
    inner = {"self", "args", "kwargs", "options", "from_config", "request_stack", "task_type", "route_name"}
    inner |= {"replaced_task_nesting"}
    own = {*define_task.__kwdefaults__, *ApplyOptions.__annotations__}
    assert options - inner - own - CELERY_HINTS.keys() == set()


@virtual
async def test_djangos_lazy_text_travels_as_text(caplog):
    lazy = pytest.importorskip("django.utils.functional").lazy
    text, site = lazy(str.upper, str)("hi"), fdn.App("site")

    async def echo(value):
        return value

    @site.workflow
    async def relay(flow: fdn.Flow, value: dict[str, list[str]]):
        return await flow.step(echo, value | {"own": text})

    async with Cluster(1, app=site, strict=True) as cluster:
        await cluster.client().serve("echo", echo)
        for face in (cluster[0], cluster.client()):
            assert await face.call("echo", text) == "HI"
            assert await (await face.submit(relay, {"a": [text]})).result(30) == {"a": ["HI"], "own": "HI"}
            await face.kv.update("k", list[str], lambda _: [text], default=[])
            with pytest.raises(fdn.BadRequest, match="__proxy__"):
                await face.call("echo", lazy(list, list)("hi"))
    assert "fdn warning" not in caplog.text
