"""Several apps, operators and settings declare one stream."""

import asyncio
import runpy

import pytest

import fdn
from fdn.testing import Cluster, virtual

WEEK = 7 * 86_400
OWNER = ("billing", "a,b", 900)


def app_of(name, subjects, keep=None):
    app = fdn.App(name)
    app.stream("s", subjects, keep=keep)
    return app


async def declared(steps, **settings):
    """Return the stream's subjects, its retention, and whether a differing declaration is listed, after the steps."""
    async with Cluster(1, **settings) as cluster:
        streams = cluster[0].streams
        for who, subjects, keep in steps:
            if who in ("create", "update"):
                await getattr(streams, who)("s", subjects=subjects, keep=keep)
            elif who == "file":
                stated = {"subjects": subjects} | ({} if keep is None else {"keep": keep})
                await cluster.start("", app_of(*OWNER), streams={"s": stated})
            else:
                await cluster.start("", app_of(who, subjects, keep))
            await asyncio.sleep(2)
        info = await streams.info("s")
        found = [it.kind for node in cluster for it in await node._parts.problems("data")]
        return ",".join(info.subjects), info.keep, "stream_limit_differs" in found


@pytest.mark.long(keep_one_in=11)
@pytest.mark.parametrize(
    ("steps", "expected", "is_kept"),
    [
        ([OWNER, ("shop", "c", None)], ("a,b,c", 900), False),
        ([("shop", "c", None), OWNER], ("a,b,c", WEEK), True),
        ([OWNER, ("shop", "c", 60)], ("a,b,c", 900), True),
        ([OWNER, ("update", "a,b", 60), OWNER], ("a,b", 60), True),
        ([OWNER, ("update", "a,b", 60), ("billing", "a,b", 1000)], ("a,b", 1000), True),
        ([OWNER, ("shop", "c", 0)], ("a,b,c", 0), True),
        ([("billing", "a,b", 2 * WEEK), ("billing", "a", None)], ("a", 2 * WEEK), False),
        ([OWNER, ("billing", "a", 60)], ("a", 900), True),
        ([OWNER, ("shop", "b", 900), ("billing", "c", None)], ("b,c", 900), False),
        ([OWNER, ("file", "c", None)], ("a,b,c", 900), False),
        ([("file", "a", None), ("update", "a", 60), ("file", "a", None)], ("a", 60), False),
        ([("create", "a", 60), ("file", "a", WEEK)], ("a", WEEK), False),
        ([("file", "a", 900), ("file", "a", None)], ("a", WEEK), True),
        ([("file", "a", 900), ("update", "a", 60), ("file", "a", None)], ("a", 60), True),
        ([("file", "a", 2 * WEEK), ("file", "a", None)], ("a", 2 * WEEK), False),
        ([("file", "a,b", None), ("file", "a", None)], ("a", WEEK), False),
        ([("file", "a", None), ("update", "a,b", WEEK), ("file", "a", None)], ("a,b", WEEK), False),
        ([("create", "a", 0), ("file", "a", None)], ("a", 0), False),
        ([("create", "a", 0), ("file", "a", WEEK)], ("a", 0), True),
        ([("create", "a", 900), ("shop", "c", None)], ("a,c", 900), False),
        ([OWNER, ("update", "a", 900), OWNER], ("a,b", 900), False),
        ([("shop", "c", None), ("update", "c,d", 60), ("shop", "c", None)], ("c,d", 60), False),
    ],
)
@virtual
async def test_a_declaration_changes_only_what_its_app_states_and_lowers_nothing(steps, expected, is_kept):
    assert await declared(steps) == (*expected, is_kept)


@pytest.mark.parametrize("limit", [{"keep": 1}, {"events_max": 1}, {"bytes_max": 1}])
@virtual
async def test_a_start_with_a_lower_limit_removes_no_event(limit):
    async with Cluster(1, app=app_of("shop", "a")) as cluster:
        for number in range(3):
            await cluster[0].publish("a", number)
        older = fdn.App("shop")
        older.stream("s", "a", **limit)
        await cluster.start("", older)
        await cluster.advance(10)
        assert (await cluster[0].streams.info("s")).events == 3


def test_the_apps_of_one_node_combine_unless_they_contradict():
    node = fdn.Node(app_of(*OWNER), app_of("shop", "c"))
    assert node.settings.streams == {"s": fdn.StreamSettings(subjects=("a", "b", "c"), keep=900)}
    with pytest.raises(fdn.ConfigError, match="differently: keep="):
        fdn.Node(app_of(*OWNER), app_of("shop", "c", 60))


def test_unnamed_apps_differ_by_their_file(tmp_path):
    other = fdn.App()
    (tmp_path / "shop.py").write_text("app.stream('s', 'c')")
    runpy.run_path(str(tmp_path / "shop.py"), {"app": other})
    assert fdn.Node(app_of("app", "a"), other).settings.streams["s"].subjects == ("a", "c")
