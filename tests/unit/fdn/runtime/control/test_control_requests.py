import asyncio
from typing import Any

import msgspec
import pytest

from fdn.errors import BadRequest, Conflict, DeadlineExceeded, Error, NotFound, Overloaded, RemoteError, Unreachable
from fdn.runtime.control.control_requests import ControlRequests
from fdn.runtime.links.sessions import Session
from fdn.transports.channel import Channel
from fdn.transports.credit import GrantWindow
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Hello
from tests.unit.fdn.harness import body, hello, virtual
from tests.unit.fdn.runtime.harness import GARBAGE, FakeListener, batch, identity, said, spin

NOTHING = body(None)


class Desk:
    """Requests of node `me`; what it sends is kept."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, Envelope]] = []
        self.channels: list[Channel] = []
        self.reachable = True
        self.requests = ControlRequests("me-id", asyncio.get_running_loop(), 2**64 - 2, self._send)
        self.listener = FakeListener()

    def session(self, name: str = "n1") -> Session:
        first = batch(hello(Channel.COORDINATION, identity=identity(name)))
        spoken = said(first.envelopes[0], Hello)
        return Session(first, self.listener, Channel.COORDINATION, spoken, GrantWindow(1, 1))

    async def ask(self, content: msgspec.Raw = NOTHING, target: str = "fdn.test") -> Envelope:
        """Be asked by n1; returns our answer."""
        before = len(self.listener.sent)
        assert self.requests.on_envelope(self.session(), Envelope(Kind.CALL, target, 9, body=content))
        for _ in range(20):
            if len(self.listener.sent) > before:
                break
            await asyncio.sleep(0)
        _, answer = self.listener.sent[-1]
        assert answer.id == 9
        return answer

    def _send(self, node: str, envelope: Envelope, channel: Channel) -> bool:
        self.sent.append((node, envelope))
        self.channels.append(channel)
        return self.reachable


# -- asking


@virtual
async def test_a_request_and_its_reply():
    desk = Desk()
    asking = asyncio.create_task(desk.requests.request("n1-id", "fdn.ping", {"a": 1}, 2.5))
    await spin()
    ((node, call),) = desk.sent
    assert (node, call.kind, call.to, call.deadline_ms) == ("n1-id", Kind.CALL, "fdn.ping", 2500)
    assert said(call) == {"a": 1}
    desk.requests.on_envelope(desk.session(), Envelope(Kind.REPLY, id=call.id, body=body(["pong"])))
    assert await asking == ["pong"]
    assert desk.requests._pending == {}


@virtual
async def test_a_request_may_go_by_gossip():
    desk = Desk()
    with pytest.raises(DeadlineExceeded):
        await desk.requests.request("n1-id", "fdn.ping", None, 1.0, Channel.GOSSIP)
    desk.reachable = False
    with pytest.raises(Unreachable, match="no gossip link"):
        await desk.requests.request("n1-id", "fdn.ping", None, 1.0, Channel.GOSSIP)
    assert desk.channels == [Channel.GOSSIP] * 2


@virtual
async def test_ids_differ_and_wrap_within_64_bits():
    desk = Desk()
    for _ in range(3):
        with pytest.raises(DeadlineExceeded):
            await desk.requests.request("n1-id", "fdn.ping", None, 1.0)
    assert [call.id for _, call in desk.sent] == [2**64 - 1, 0, 1]


@virtual
async def test_an_error_reply_is_raised():
    desk = Desk()
    asking = asyncio.create_task(desk.requests.request("n1-id", "fdn.ping", None, 1.0))
    await spin()
    error = {"code": "conflict", "message": "taken", "node": "n1-id"}
    desk.requests.on_envelope(desk.session(), Envelope(Kind.ERROR, id=desk.sent[0][1].id, body=body(error)))
    with pytest.raises(Conflict, match="taken") as caught:
        await asking
    assert caught.value.node == "n1-id"


@virtual
async def test_a_request_fails_without_a_route_or_without_a_reply():
    desk = Desk()
    desk.reachable = False
    with pytest.raises(Unreachable, match="no coordination link to node n1-id"):
        await desk.requests.request("n1-id", "fdn.ping", None, 1.0)
    desk.reachable = True
    with pytest.raises(DeadlineExceeded, match=r"n1-id did not answer fdn\.ping within 1 s"):
        await desk.requests.request("n1-id", "fdn.ping", None, 1.0)
    assert desk.requests._pending == {}


@virtual
async def test_no_request_waits_for_a_gone_member():
    desk = Desk()
    asked = [asyncio.create_task(desk.requests.request(node, "fdn.test", None, 60.0)) for node in ("n1-id", "n2-id")]
    await spin()
    desk.requests.on_gone("n1-id")
    await asyncio.sleep(0.5)
    assert not asked[0].done()  # its answer may be on its way
    await asyncio.sleep(1.0)
    with pytest.raises(DeadlineExceeded, match="node n1-id was lost before it answered"):
        await asked[0]
    assert not asked[1].done()
    await desk.requests.close()
    with pytest.raises(Unreachable):
        await asked[1]


@virtual
async def test_a_reply_counts_only_once_and_only_from_the_requested_node():
    desk = Desk()
    asking = asyncio.create_task(desk.requests.request("n1-id", "fdn.ping", None, 1.0))
    await spin()
    number = desk.sent[0][1].id
    assert desk.requests.on_envelope(desk.session("n2"), Envelope(Kind.REPLY, id=number, body=body("forged")))
    assert desk.requests.on_envelope(desk.session(), Envelope(Kind.REPLY, id=number + 1, body=body("astray")))
    await spin()
    assert not asking.done()
    desk.requests.on_envelope(desk.session(), Envelope(Kind.REPLY, id=number, body=body("first")))
    desk.requests.on_envelope(desk.session(), Envelope(Kind.REPLY, id=number, body=body("second")))
    assert await asking == "first"
    desk.requests.on_envelope(desk.session(), Envelope(Kind.ERROR, id=number, body=body({})))


@pytest.mark.parametrize("content", [GARBAGE, msgspec.Raw(b"\x91" * 100_000), msgspec.Raw(b"\x81\x80\x00")])
@pytest.mark.parametrize("kind", [Kind.REPLY, Kind.ERROR])
def test_an_unreadable_reply_fails_the_request(kind: Kind, content: msgspec.Raw):
    @virtual
    async def scenario() -> None:
        desk = Desk()
        asking = asyncio.create_task(desk.requests.request("n1-id", "fdn.ping", None, 1.0))
        await spin()
        desk.requests.on_envelope(desk.session(), Envelope(kind, id=desk.sent[0][1].id, body=content))
        with pytest.raises(Error, match="the answer cannot be read"):
            await asking

    scenario()


@virtual
async def test_an_error_of_the_wrong_shape_is_still_one():
    desk = Desk()
    asking = asyncio.create_task(desk.requests.request("n1-id", "fdn.ping", None, 1.0))
    await spin()
    desk.requests.on_envelope(desk.session(), Envelope(Kind.ERROR, id=desk.sent[0][1].id, body=body([1, 2])))
    with pytest.raises(RemoteError, match="without a message"):
        await asking


# -- answering


@virtual
async def test_plain_and_async_handlers_reply():
    desk = Desk()

    async def later(payload: Any) -> Any:
        await asyncio.sleep(0)
        return [payload, "later"]

    desk.requests.handlers = {"fdn.now": lambda payload: [payload, "now"], "fdn.later": later}
    for target in ("now", "later"):
        answer = await desk.ask(body(7), f"fdn.{target}")
        assert (answer.kind, said(answer)) == (Kind.REPLY, [7, target])
    await spin()
    assert not desk.requests._tasks


@virtual
async def test_an_unknown_target_gets_not_found():
    desk = Desk()
    answer = await desk.ask(target="math.add")
    assert (answer.kind, said(answer)["code"], said(answer)["node"]) == (Kind.ERROR, NotFound.wire_code, "me-id")
    assert "data channel" in said(answer)["hint"]
    answer = await desk.ask(target="fdn." + "x" * 1000)
    assert len(said(answer)["message"]) < 300
    assert "hint" not in said(answer)


@virtual
async def test_a_payload_that_cannot_be_read():
    desk = Desk()
    desk.requests.handlers = {"fdn.test": lambda payload: payload}
    for content in (GARBAGE, msgspec.Raw(b"\x91" * 100_000), msgspec.Raw(b"\x81\x80\x00")):
        answer = await desk.ask(content)
        assert (answer.kind, said(answer)["code"]) == (Kind.ERROR, BadRequest.wire_code)


@virtual
async def test_a_failing_handler_gives_an_error_reply(caplog: pytest.LogCaptureFixture):
    desk = Desk()

    def broken(payload: Any) -> Any:
        raise ZeroDivisionError("now")

    async def broken_later(payload: Any) -> Any:
        raise ZeroDivisionError("later")

    async def unpackable_later(payload: Any) -> Any:
        return object()

    def wrong(payload: Any) -> Any:
        raise Conflict("taken")

    desk.requests.handlers = {
        "fdn.broken": broken,
        "fdn.broken_later": broken_later,
        "fdn.unpackable": lambda payload: object(),
        "fdn.unpackable_later": unpackable_later,
    }
    for target in desk.requests.handlers:
        answer = await desk.ask(target=target)
        assert (answer.kind, said(answer)["code"]) == (Kind.ERROR, RemoteError.wire_code)
    assert [record.message for record in caplog.records] == ["answering a request failed"] * 4
    desk.requests.handlers = {"fdn.test": wrong}
    assert said(await desk.ask())["code"] == Conflict.wire_code
    assert len(caplog.records) == 4  # what was refused on purpose is no fault of ours


@virtual
async def test_requests_in_progress_are_bounded():
    desk = Desk()
    gate = asyncio.Event()

    async def waiting(payload: Any) -> str:
        await gate.wait()
        return "done"

    desk.requests.handlers = {"fdn.test": waiting}
    for name in ("n1", "n2", "n3"):  # one has half of what there is, two have all
        for number in range(2049):
            desk.requests.on_envelope(desk.session(name), Envelope(Kind.CALL, "fdn.test", number, body=body(None)))
    refusals = [answer for _, answer in desk.listener.sent]
    assert [refusal.id for refusal in refusals] == [2048, 2048, *range(2049)]
    assert {(said(refusal)["code"], said(refusal)["retryable"]) for refusal in refusals} == {
        (Overloaded.wire_code, True)
    }
    gate.set()
    await spin()
    assert [answer.kind for _, answer in desk.listener.sent[len(refusals) :]] == [Kind.REPLY] * 4096
    desk.requests.on_envelope(desk.session(), Envelope(Kind.CALL, "fdn.test", 5000, body=body(None)))
    await spin()
    assert desk.listener.sent[-1][1].id == 5000


@virtual
async def test_a_request_that_would_take_long_to_read_is_not_read():
    desk = Desk()
    desk.requests.handlers = {"fdn.test": lambda payload: len(payload)}
    for number, size in enumerate((2_000_000, 2_100_000)):
        desk.requests.on_envelope(desk.session(), Envelope(Kind.CALL, "fdn.test", number, body=body(bytes(size))))
    (_, answer), (_, refusal) = desk.listener.sent
    assert said(answer) == 2_000_000
    assert said(refusal)["code"] == "bad_request"


@virtual
async def test_other_kinds_are_somebody_elses():
    desk = Desk()
    assert desk.requests.on_envelope(desk.session(), Envelope(Kind.CANCEL, id=1))
    for kind in (Kind.CAST, Kind.CORE, Kind.CREDIT, 200):
        assert not desk.requests.on_envelope(desk.session(), Envelope(kind))
    assert desk.listener.sent == []


@virtual
async def test_a_local_request_gets_the_same_reply_as_a_remote_one():
    desk = Desk()

    async def later(payload: Any) -> Any:
        return {"pair": (1, payload)}

    desk.requests.handlers = {"fdn.now": lambda payload: (1, payload), "fdn.later": later}
    assert await desk.requests.handle_locally("fdn.now", 2) == [1, 2]
    assert await desk.requests.handle_locally("fdn.later", 2) == {"pair": [1, 2]}
    with pytest.raises(NotFound, match=r"fdn\.never"):
        await desk.requests.handle_locally("fdn.never", None)


@virtual
async def test_closing_ends_both_directions():
    desk = Desk()
    cancelled: list[str] = []

    async def endless(payload: Any) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append("answer")

    desk.requests.handlers = {"fdn.test": endless}
    desk.requests.on_envelope(desk.session(), Envelope(Kind.CALL, "fdn.test", 1, body=body(None)))
    asking = asyncio.create_task(desk.requests.request("n1-id", "fdn.ping", None, 60.0))
    await spin()
    began = asyncio.get_running_loop().time()
    await desk.requests.close()
    with pytest.raises(Unreachable, match="this node stopped before node n1-id had answered"):
        await asking
    assert asyncio.get_running_loop().time() == began
    assert cancelled == ["answer"]
    assert desk.listener.sent == []
    await desk.requests.close()


@virtual
async def test_a_handler_that_has_not_begun_at_the_close_is_closed():
    desk, answer = Desk(), asyncio.sleep(1)
    desk.requests.handlers["fdn.test"] = lambda payload: answer
    desk.requests.on_envelope(desk.session(), Envelope(Kind.CALL, "fdn.test", 9, body=NOTHING))
    await desk.requests.close()
    assert answer.cr_frame is None
