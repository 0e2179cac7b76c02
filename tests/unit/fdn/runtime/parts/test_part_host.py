import asyncio
import contextlib

import pytest

import fdn
from fdn.parts import ADMIN, PARTS, PartOf
from fdn.runtime.parts.part import Part
from fdn.testing import Cluster, until, virtual


class Recorder(Part):
    def __init__(self, kernel, declared):
        super().__init__(kernel, declared)
        self.calls, self.loops, self.messages = [], set(), []
        kernel.node.recorder = self

    def note(self, call):
        self.calls.append(call)
        self.loops.add(asyncio.get_running_loop())

    async def start(self):
        self.note("start")

    def on_view(self, view):
        self.loops.add(asyncio.get_running_loop())

    def on_ready(self):
        self.note("ready")

    async def drain(self):
        self.note("drain")

    async def leave(self):
        self.note("leave")

    async def close(self):
        self.note("close")

    async def handle_request(self, name, payload):
        return str(await self.ask_all("fdn.node.ping", timeout_s=30))

    def on_message(self, sender, protocol, body):
        self.messages.append(bytes(body))


class Slow(Recorder):
    async def start(self):
        await super().start()
        await asyncio.sleep(60)


class Unstartable(Recorder):
    async def start(self):
        await super().start()
        raise fdn.ConfigError("no disk")


class AskedWhileFailing(Unstartable):
    async def start(self):
        self.kernel.node.asked = asyncio.create_task(self.kernel.control.requests.handle_locally("fdn.x", {}))
        await asyncio.sleep(0.1)
        await super().start()


class Buggy(Recorder):
    def on_view(self, view):
        raise KeyError

    async def close(self):
        raise KeyError


@contextlib.contextmanager
def listed(kind, **fields):
    module = f"{kind.__module__}:{kind.__name__}"
    PARTS.append(PartOf("x", module, requests={"fdn.x": ADMIN}, protocols=("fdn.x",), drains_before="sends", **fields))
    try:
        yield
    finally:
        PARTS.pop()


@pytest.mark.parametrize("plane", ["data", "control"])
@pytest.mark.parametrize("needed", [True, False])
def test_a_part_lives_once_on_the_loop_of_its_plane(plane, needed):
    with listed(Recorder, plane=plane, needed=lambda kernel: needed), fdn.sync.Node() as blocking:
        node = blocking._node
        assert hasattr(node, "recorder") == needed
        assert blocking.ask(node.id, "fdn.x") == "1 of 1 members answered"
    assert node.recorder.calls == ["start", "ready", "drain", "leave", "close"]
    assert node.recorder.loops == {node._loop if plane == "data" else node._host.loop}


@virtual
async def test_a_message_loads_its_part_and_waits_in_a_bounded_queue(monkeypatch):
    monkeypatch.setattr("fdn.runtime.parts.part_host._EARLY_MAX", 2)
    with listed(Slow):
        async with Cluster(2) as cluster:
            for body in (b"1", b"2", b"3"):
                cluster[0]._control.send(cluster[1].id, "fdn.x", body)
            await cluster.advance(61)
            assert cluster[1].recorder.messages == [b"1", b"2"]
            assert not hasattr(cluster[0], "recorder")


@pytest.mark.parametrize(("kind", "error"), [(Slow, fdn.Unreachable), (Unstartable, fdn.ConfigError)])
@virtual
async def test_a_start_that_does_not_succeed_fails_its_users_and_is_closed(kind, error):
    with listed(kind):
        async with Cluster(1) as cluster:
            node = cluster[0]
            users = asyncio.gather(*(node.ask(node.id, "fdn.x") for _ in range(2)), return_exceptions=True)
            await until(lambda: hasattr(node, "recorder"))
    assert [type(outcome) for outcome in await users] == [error, error]
    assert node.recorder.calls == ["start", "close"]


@virtual
async def test_a_load_that_races_with_the_close_builds_no_part():
    with listed(Recorder):
        async with Cluster(1) as cluster:
            parts = cluster[0]._parts
            await parts._close("x")
            with pytest.raises(fdn.Unreachable):
                await parts._begin("x", None)  # the control plane's thread has just found the part open
            assert not hasattr(cluster[0], "recorder")


@virtual
async def test_a_bug_in_a_part_is_reported_and_the_node_goes_on():
    reported = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: reported.append(context["message"]))
    with listed(Buggy, plane="control", needed=lambda kernel: True):
        async with Cluster(2) as cluster:
            await cluster[1].kv.put("a", "b")
    assert set(reported) == {"part x failed"}
    assert {node._state for node in cluster.nodes} == {"stopped"}


@virtual
async def test_only_the_start_gets_the_error_that_ends_it():
    with listed(AskedWhileFailing, needed=lambda kernel: True):
        async with Cluster() as cluster:
            node = cluster.make("n1")
            with pytest.raises(fdn.ConfigError, match="no disk"):
                await node.start()
            with pytest.raises(fdn.Unreachable, match="node n1 does not start: no disk"):
                await node.asked


@pytest.mark.parametrize(
    ("settings", "advice"), [({}, "keep its data_dir"), ({"data_dir": ""}, "it has no lasting data_dir")]
)
@virtual
async def test_the_advice_for_a_risky_stop_fits_the_nodes_storage(settings, advice, caplog):
    caplog.set_level("INFO")
    async with Cluster(1, expect=1, **settings) as cluster:
        await cluster[0].kv.put("a", "1", ephemeral=True)
        await cluster.stop(0)
    assert f"the last copy of the consensus log; {advice}" in caplog.text
