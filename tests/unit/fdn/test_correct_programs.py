"""For each warning that `strict` refuses, the nearest correct program gets neither a refusal nor a warning."""

import math

import pytest

import fdn
from fdn.settings.config_file import load
from fdn.testing import Cluster, ProcessCluster, follow_project, virtual
from fdn.warnings.kinds import AREAS, kinds_of

app = fdn.App("correct")
app.stream("orders", "orders.>", keep="1h")


@app.task(timeout=5, priority=1, keep="1h")
async def take(key: str | None = None) -> None: ...


@app.task(per="user", ordered=True, priority=2)
async def book_seat(user: str, anything=None) -> None: ...


@app.task(unique=True, expires="1h", retries=3)
async def refresh(page: int) -> int:
    return page


@app.actor("clock")
class Clock:
    state: int
    me: fdn.ActorContext

    async def wind(self, label: str) -> None:
        self.me.alarm(self.ring, "same", after="1d")
        self.me.alarm(self.ring, label, after="1d", name="latest")

    async def ring(self, label: str) -> None: ...


async def twice(request):
    await request()
    await request()


async def alarm_replaced(face, cluster):
    for label in "ab":
        await face.actor(Clock, "a").wind(label)


async def ephemeral_key_made_permanent(face, cluster):
    await face.kv.put("k", "0", ephemeral=True)
    await face.kv.update("k", int, lambda it: it + 1)
    await face.kv.cas("k", "2", expected="1", ephemeral=True)
    await face.kv.update("k", int, abs, ttl=math.inf)


async def event_id_reused(face, cluster):
    await twice(lambda: face.publish("orders.paid", 1, id="paid-7"))
    await face.publish("orders.sent", 1, id="sent-7")


async def merge_ignores_option(face, cluster):
    for after, priority in (("1h", 2), ("1d", 1)):
        await face.submit(refresh, 1, after=after, priority=priority)


async def message_option_ignored(face, cluster):
    async def typed(number: int) -> None: ...

    await cluster[0].subscribe("numbers", typed, payload=int)
    with fdn.deadline(1):
        await face.publish("numbers", 1)
    await face.publish("numbers", 1, delivery="at_least_once")


async def priority_ignored(face, cluster):
    await face.submit(book_seat, "ann", priority=2)


async def put_without_value(face, cluster):
    await face.kv.txn(then=[{"op": "put", "key": "a", "value": ""}])


async def signal_id_reused(face, cluster):
    run = await face.submit("order")
    await twice(lambda: run.signal("paid", {"cents": 1}, id="payment-1"))


async def task_id_reused(face, cluster):
    for _ in range(2):
        await face.submit(take, id="once", after="1h", expires="2h", priority=3)
        await cluster.advance(5)


async def txn_ignores_field(face, cluster):
    await face.kv.txn([{"key": "a", "modified": 0, "value": None}], [{"op": "delete", "key": "a", "limit": 0}])


@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize("kind", [it.id for area in AREAS for it in kinds_of(area) if it.is_refused])
@virtual
async def test_the_nearest_correct_program_is_left_alone(kind, is_client, caplog):
    async with Cluster(1, app=app, strict=True) as cluster:
        await globals()[kind](cluster.client() if is_client else cluster[0], cluster)
        await cluster.advance(1)
    assert "fdn warning" not in caplog.text
    assert "strict refuses" not in caplog.text


@pytest.mark.parametrize(
    ("text", "variable", "refuses"),
    [
        (None, "true", False),
        ("strict = true", None, True),
        ("strict = true", "false", False),
        ('strict = true\nwarnings_off = ["put_without_value"]', None, False),
        ("", None, False),
    ],
)
@virtual
async def test_tests_that_follow_a_project_give_its_verdict(text, variable, refuses, tmp_path, monkeypatch, request):
    async def is_refused(face):
        try:
            await face.kv.txn(then=[{"op": "put", "key": "a"}])
        except fdn.BadRequest:
            return True
        return False

    request.addfinalizer(lambda: follow_project(None))
    monkeypatch.delenv("FDN_STRICT", raising=False)
    if variable:
        monkeypatch.setenv("FDN_STRICT", variable)
    if text is not None:
        (tmp_path / "fdn.toml").write_text(text)
        follow_project(tmp_path / "fdn.toml")
    async with Cluster(1, app=app) as cluster:
        assert [await is_refused(it) for it in (cluster[0], cluster.client())] == [refuses] * 2
        assert not await is_refused(await cluster.start(strict=False))
    with ProcessCluster() as processes:
        settings = load(env=processes.environment, files=[]).settings
        assert (settings.strict and not settings.warnings_off) == refuses
