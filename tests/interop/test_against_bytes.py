"""The programs against a listener that sends what no well-behaved node would, and counts what a node does not show."""

import pytest

from tests.interop.conftest import StartPeer
from tests.interop.listener import Listener
from tests.interop.peers import Failure, Peer

HELLO, CALL, REPLY, ITEM, CANCEL, CAST, SUBSCRIBE, CREDIT = 1, 5, 6, 8, 10, 11, 12, 16
BYE, CORE = 4, 18


@pytest.fixture
def greeted(start: StartPeer, listener: Listener) -> Peer:
    peer = start()
    number = peer.tell("connect", endpoints=[listener.endpoint], cluster="bytes", name="script")
    assert listener.read()[0] == HELLO
    peer.result(number)
    return peer


@pytest.mark.long(keep_one_in=2)
def test_the_hello_identifies_the_client(greeted: Peer, listener: Listener) -> None:
    greeted.tell("call", to="a.b")
    listener.read()
    first, second = listener.hellos["coordination"], listener.hellos["data"]
    for hello in (first, second):
        assert (hello["versions"], hello["cluster"], hello["role"]) == ([1, 1], "bytes", "client")
        assert hello["identity"]["node"].startswith("script-")
        assert not hello["identity"].get("endpoints")
    assert first["identity"] == second["identity"]
    assert second["epoch"] > first["epoch"] > 0


@pytest.mark.parametrize("language", ["typescript", "c"])
def test_a_library_names_its_lost_connection_only_before_its_next_message(start: StartPeer) -> None:
    with Listener("first") as first, Listener("second") as second:
        peer = start()
        number = peer.tell("connect", endpoints=[first.endpoint, second.endpoint], cluster="bytes", name="script")
        assert first.read()[0] == HELLO
        peer.result(number)
        peer.tell("cast", to="a.b", body=1)
        assert first.read()[0] == CAST
        peer.tell("serve", to="a.c", **{"as": "echo"})
        assert first.read()[0] == SUBSCRIBE
        first.send("coordination", [BYE, "", 0, 0, None, {"reason": "test"}])
        assert [second.read()[0] for _ in range(2)] == [HELLO, SUBSCRIBE]
        assert "former" not in second.hellos["data"]
        peer.tell("cast", to="a.b", body=2)
        former = ["first-0123456789abcdef", first.hellos["data"]["epoch"]]
        assert second.read() == [CORE, "fdn.moved", 0, 0, None, former]
        second.send("data", [CORE, "fdn.moved", 0, 0, None, 0])
        assert second.read()[5] == 2


@pytest.mark.parametrize("language", ["typescript", "c"])
def test_a_library_refuses_a_node_without_handover_and_goes_on_to_the_next(start: StartPeer) -> None:
    with Listener("old", ("attachments", "flows")) as old, Listener("new") as new:
        peer = start()
        number = peer.tell("connect", endpoints=[old.endpoint, new.endpoint], cluster="bytes", name="script")
        assert [old.read()[0], new.read()[0]] == [HELLO, HELLO]
        assert peer.result(number)["name"] == "new"
        peer = start()
        number = peer.tell("connect", endpoints=[old.endpoint], cluster="bytes", name="script")
        assert old.read()[0] == HELLO
        with pytest.raises(Failure, match=r"too old.*0\.6\.0") as raised:
            peer.result(number)
        assert raised.value.code == "version_mismatch"


def test_keeps_to_the_credit_and_what_needs_none_goes_ahead(greeted: Peer, listener: Listener) -> None:
    for number in range(5):
        greeted.tell("cast", to="a.b", body=number)
    assert [listener.read()[5] for _ in range(3)] == [0, 1, 2]
    greeted.tell("serve", to="a.c", **{"as": "echo"})
    assert listener.read()[0] == SUBSCRIBE
    epoch = listener.hellos["data"]["epoch"]
    # Of another life, and too little for more: neither changes anything.
    listener.send("data", [CREDIT, "", 0, 0, None, [epoch + 1, 100, 1 << 30]], [CREDIT, "", 0, 0, None, [epoch, 2, 1]])
    greeted.tell("serve", to="a.d", **{"as": "echo"})
    assert listener.read()[0] == SUBSCRIBE
    listener.grant("data", 1)
    assert listener.read()[5] == 3
    listener.grant("data", 100)
    assert listener.read()[5] == 4


def test_reads_many_in_a_batch_and_passes_over_what_it_cannot_read(greeted: Peer, listener: Listener) -> None:
    asked = {greeted.tell("call", to="a.b", body=body): body for body in ("one", "two")}
    calls = [listener.read() for _ in asked]
    for junk in (b"", b"\x02\x90", b"GET / HTTP/1.1", b"\x01\xdd\xff\xff\xff\xff", b"\x01\x91\xc1"):
        listener.send_bytes("data", junk)
    replies = [[REPLY, "", call[2], 0, {99: "of a later version"}, call[5].upper(), "and a seventh"] for call in calls]
    listener.send("data", [4711, "", 0, 0, None, None], replies[0], None, [REPLY, 7], replies[1])
    assert [greeted.result(number) for number in asked] == ["ONE", "TWO"]
    listener.send("data", [REPLY, "", calls[0][2], 0, None, "twice"], [CREDIT, "", 0, 0, None, "of no shape"])
    assert greeted.ask("nothing") is None


def test_an_item_beyond_the_window_ends_the_stream(greeted: Peer, listener: Listener) -> None:
    number = greeted.tell("stream", to="a.b", window=[2, 1000], read=1)
    call = listener.read()
    assert call[4][18] == [2, 1000]
    items = [[ITEM, "", call[2], 0, None, item] for item in range(5)]
    listener.send("data", *items)
    while (heard := listener.read())[0] == CREDIT:
        pass  # for what was read by then
    assert (heard[0], heard[2]) == (CANCEL, call[2])
    greeted.tell("read", of=number, count=10)
    with pytest.raises(Failure) as failed:
        greeted.result(number)
    assert failed.value.code == "bad_request"


def test_credit_of_a_stream_is_of_totals(greeted: Peer, listener: Listener) -> None:
    number = greeted.tell("stream", to="a.b", window=[4, 1000])
    call = listener.read()
    listener.send("data", *([ITEM, "", call[2], 0, None, item] for item in range(4)))
    last = [4, 1000]
    while last[0] < 8:
        credit = listener.read()
        assert credit[:3] == [CREDIT, "reply", call[2]]
        assert credit[5] > last
        last = credit[5]
    assert last == [8, 1004]  # four items of one octet were read
    listener.send("data", [9, "", call[2], 0, None, None])
    assert greeted.items(number) == [0, 1, 2, 3]
