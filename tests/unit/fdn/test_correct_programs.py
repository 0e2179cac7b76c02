"""For each warning that `strict` refuses, the nearest correct program gets neither a refusal nor a warning."""

import math

import pytest

import fdn
from fdn.settings.config_file import load
from fdn.testing import Cluster, ProcessCluster, follow_project, virtual
from fdn.warnings.kinds import AREAS, WarningKind, kinds_of

app = fdn.App("correct")
app.stream("orders", "orders.>", keep="1h")


async def twice(request):
    await request()
    await request()


async def ephemeral_key_made_permanent(face, cluster):
    await face.kv.put("k", "0", ephemeral=True)
    await face.kv.update("k", int, lambda it: it + 1)
    await face.kv.cas("k", "2", expected="1", ephemeral=True)
    await face.kv.update("k", int, abs, ttl=math.inf)


async def event_id_reused(face, cluster):
    await twice(lambda: face.publish("orders.paid", 1, id="paid-7"))
    await face.publish("orders.sent", 1, id="sent-7")


async def message_option_ignored(face, cluster):
    async def typed(number: int) -> None: ...

    await cluster[0].subscribe("numbers", typed, payload=int)
    with fdn.deadline(1):
        await face.publish("numbers", 1)
    await face.publish("numbers", 1, delivery="at_least_once")


async def put_without_value(face, cluster):
    await face.kv.txn(then=[{"op": "put", "key": "a", "value": ""}])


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
        ('strict = true\nwarnings_off = ["sample"]', None, False),
        ("", None, False),
    ],
)
@virtual
async def test_tests_that_follow_a_project_give_its_verdict(text, variable, refuses, tmp_path, monkeypatch, request):
    async def is_refused(face):
        try:
            face._port.warnings.warn_or_refuse(WarningKind("sample", "", "mend it", is_refused=True), "here", "wrong")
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
