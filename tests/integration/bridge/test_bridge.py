"""Plain sockets talk through a bridge and a node, all in this process. `tools soak bridge` kills real processes."""

import contextlib
import os

import msgspec
import pytest
import zmq
import zmq.auth

import fdn
import fdn.sync
from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S, ask, casts


@pytest.mark.parametrize(
    ("options", "frames", "reply"),
    [
        ("call=py.add body=json", [b'{"a": 2, "b": 3}\0'], b"5"),
        ("call=py.add body=msgpack", [msgspec.msgpack.encode([2, 3])], b"\5"),
        ("body=json", [b"py.add [2, 3]"], b"5"),
        ("body=json", [b"py.add", b"2", b"3"], b"5"),
        ("body=json", [b"py.add", b"[2,"], b'{"fdn.error":"bad_request"'),
        ("body=text", [b"py.note", b"\xff"], b"fdn.error bad_request"),
        ("call=py.add", [b"fdn.kv.put a b"], b"fdn.error bad_request"),
        ("", [b"nobody"], b"fdn.error not_found"),
        ("", [b""], b"fdn.error "),
        ("", [b"py.note", bytes(17 * 2**20)], b"fdn.error bad_request"),
    ],
)
def test_a_req_always_gets_one_frame(link, options, frames, reply):
    program = link(f"req {options}").program()
    program.send_multipart(frames)
    [frame] = program.recv_multipart()
    assert frame.startswith(reply)


def test_keys_and_registers(link, client):
    program = link("req").program()
    revision = ask(program, "fdn.kv.put color dark red").split()[1]
    assert client.kv.get("color").value == b"dark red"
    for request, reply in [
        ("fdn.kv.get color", f"ok {revision} dark red"),
        ("fdn.kv.cas color 0 blue", "fdn.error conflict"),
        (f"fdn.kv.cas color {revision} blue", "ok "),
        ("fdn.kv.cas color blue", "fdn.error bad_request expected fdn.kv.cas KEY REVISION VALUE"),
        (f"fdn.kv.cas color {10**30} blue", "fdn.error bad_request"),
        ("fdn.kv.del color", "ok 1"),
        ("fdn.kv.del color", "ok 0"),
        ("fdn.kv.get color", "fdn.error not_found"),
        ("fdn.node.leave", "fdn.error bad_request"),
        ("fdn.barrier.wait alone 1", "ok "),
        ("fdn.barrier.wait alone -1", "fdn.error "),
        ("fdn.quorum.get carts n1 7", "fdn.error not_found"),
        ("fdn.quorum.put carts n1 7 two pears", "ok"),
        ("fdn.stream.publish unstored x", "fdn.error not_found"),
    ]:
        assert ask(program, request).startswith(reply), request
    program.send_multipart([b"fdn.quorum.get", b"carts", b"n1", b"7"])
    assert program.recv_multipart() == [b"ok", b"two pears"]


@pytest.mark.parametrize("options", ["ttl=1h", "ttl=1h bind=ipc://{folder}/s", "ttl=1h lease=1s"])
def test_a_lock_ends_with_its_program(link, tmp_path, options):
    bridge = link("req " + options.format(folder=tmp_path))
    first, second = bridge.program(), bridge.program()
    token = int(ask(first, "fdn.lock.acquire job").split()[1])
    assert ask(second, f"fdn.lock.release job {token}").startswith("fdn.error conflict")
    assert ask(first, f"fdn.lock.check job {token}") == "ok"
    if "lease" not in options:
        first.close()
    later = int(ask(second, "fdn.lock.acquire job").split()[1])
    assert later > token
    assert ask(second, f"fdn.lock.put job {later} owner second").startswith("ok ")
    assert ask(second, f"fdn.lock.release job {later}") == "ok"


def test_a_dead_program_does_not_count_at_a_barrier(link, client):
    program = link("req timeout=1h ttl=1h").program()
    program.send(b"fdn.barrier.wait pair 2")
    barrier = client.barrier("pair", 2)
    eventually("the program waits", barrier.look)
    program.close()
    eventually("the barrier is empty", lambda: not barrier.look(), PATIENCE_S)


def test_a_stopping_bridge_replies_to_waiters_and_leaves_the_lock_to_its_holder(link, client):
    bridge = link("req")
    assert ask(bridge.program(), "fdn.lock.acquire kept").startswith("ok")
    waiter = bridge.program()
    waiter.send(b"fdn.lock.acquire kept")
    eventually("the program waits", lambda: client.lock("kept").look().waiting)
    bridge.close()
    assert waiter.recv().startswith(b"fdn.error cancelled")
    assert client.lock("kept").try_acquire() is None


@pytest.mark.parametrize(("kind", "envelope"), [("rep", 0), ("router envelope=empty", 2), ("router envelope=none", 1)])
def test_raw_requests_and_replies_arrive_byte_for_byte(link, logged, context, request, kind, envelope):
    replier = context.socket(zmq.ROUTER if envelope else zmq.REP)
    request.addfinalizer(replier.close)
    link(f"{kind} serve=raw connect={replier.bind_to_random_port('tcp://127.0.0.1')}")
    caller = link("req call=raw").program()
    logged("offers raw")
    for frames in ([b""], [b"a b"], [b"", b"\xff\0", b"", os.urandom(300_000)], [b"fdn.error conflict sold out"]):
        caller.send_multipart(frames)
        received = replier.recv_multipart()
        assert received[envelope:] == frames
        replier.send_multipart(received)
        assert caller.recv_multipart() == frames


def test_a_dealer_gets_replies_in_order_unless_it_sends_ids(link, logged):
    router = link("router serve=turn envelope=id").program()
    dealer = link("dealer call=turn concurrency=3").program()
    logged("offers turn")
    for frames in ([b"1"], [b"2"], [b"id", b"", b"3"], [b"4"]):
        dealer.send_multipart(frames)
    first, *others = sorted((router.recv_multipart() for _ in range(3)), key=lambda frames: frames[-1])
    for frames in others:
        router.send_multipart(frames)
    assert dealer.recv_multipart() == [b"id", b"", b"3"]
    router.send_multipart(router.recv_multipart())
    router.send_multipart(first)
    assert [dealer.recv() for _ in range(3)] == [b"1", b"2", b"4"]


def test_a_dead_rep_is_withdrawn_and_its_successor_serves(link, logged, context, tmp_path):
    link(f"rep connect=ipc://{tmp_path}/s serve=mortal")
    caller = link("req call=mortal timeout=1h").program()
    for life in (1, 2):
        with context.socket(zmq.REP) as replier:
            replier.bind(f"ipc://{tmp_path}/s")
            logged("offers mortal", life)
            caller.send(b"%d" % life)
            assert replier.recv() == b"%d" % life
        assert caller.recv().startswith(b"fdn.error unreachable")
        assert ask(caller, "again").startswith("fdn.error not_found")


def test_a_late_reply_is_matched_to_no_other_request(link, logged, context):
    router = context.socket(zmq.ROUTER)
    link(f"router connect={router.bind_to_random_port('tcp://127.0.0.1')} serve=late timeout=500ms")
    caller = link("req call=late").program()
    logged("offers late")
    caller.send(b"first")
    first = router.recv_multipart()
    assert caller.recv().startswith(b"fdn.error unreachable")
    logged("offers late", 2)
    caller.send(b"second")
    second = router.recv_multipart()
    router.send_multipart(first)
    router.send_multipart(second)
    assert caller.recv() == b"second"
    router.close()


def test_a_stopping_bridge_finishes_a_call(link, logged):
    bridge = link("rep serve=last")
    replier = bridge.program()
    caller = link("req call=last").program()
    logged("offers last")
    caller.send(b"")
    replier.recv()
    bridge.begin_stop()
    eventually("the bridge stops", lambda: bridge.socket.is_stopping)
    replier.send(b"done")
    assert caller.recv() == b"done"


def test_a_task_outlives_its_worker(link, client):
    workers = link("rep work=resize body=json")
    id = ask(link("req body=json").program(), "fdn.task.submit resize [1, 2]").split()[1]
    with workers.program() as mortal:
        assert mortal.recv_json() == [1, 2]
    worker = workers.program()
    worker.send_json(sum(worker.recv_json()))
    assert client.tasks.run("resize", id).result(timeout=PATIENCE_S) == 3
    link("push submit=resize body=json spread").program().send_json({"id": 5})
    assert worker.recv_json() == {"id": 5}
    worker.send_json(None)


def test_a_push_casts_and_a_malformed_message_is_counted(link, logged):
    bridge = link("push cast=py.note body=json")
    program = bridge.program()
    for frame in (b"{", *(b"%d" % it for it in range(600))):
        program.send(frame)
    assert [casts.get(timeout=PATIENCE_S) for _ in range(600)] == [*range(600)]
    logged("not valid JSON")
    assert bridge.socket.drops.count == 1


def test_a_burst_of_casts_waits_for_a_slow_rep(link, logged, client):
    replier = link("rep serve=stuck body=json").program()
    logged("offers stuck")
    for number in range(1200):
        client.cast("stuck", number)
    client.ping("data")
    numbers = []
    for _ in range(1200):
        numbers.append(replier.recv_json())
        replier.send_json(None)
    assert sorted(numbers) == list(range(1200))


def test_raw_events_arrive_once_and_byte_for_byte(link, logged):
    subscriber = link("sub").program(subscribe=b"")
    subscriber.subscribe(b"a.")
    logged("has subscribed", 2)
    publisher = link("pub").program("XPUB")
    for frames in ([b"a.b", b"", b"\0"], [b"a.b 1 2"], [b"a.b"], [b"a "], [b"a", b""], [b"\xff *..", b"x"], [b""]):
        publisher.send_multipart(frames)
        assert subscriber.recv_multipart() == frames


def test_subscriptions_decide_what_travels(link, logged, client):
    bridge = link("sub body=json topic=word")
    subscriber = bridge.program(subscribe=b"eu.")
    logged("subscribed to eu.>")
    subscriber.unsubscribe(b"eu.")
    subscriber.subscribe(b"us.")
    logged("subscribed to us.>")
    for subject in ("eu.sold", "asia.sold", "us.sold"):
        client.publish(subject, {"n": 1})
    assert subscriber.recv() == b'us.sold {"n":1}'
    bridge.close()
    assert bridge.socket.sent == 1


def test_a_full_sub_is_reported_and_spares_the_others(link, logged, client):
    bridge = link("sub limit=2")
    bridge.program(subscribe=b"big.", rcvhwm=1, rcvbuf=4096)
    reader = bridge.program(subscribe=b"big.one.")
    logged("has subscribed", 2)
    for _ in range(30):
        client.publish("big.one.more", bytes(500_000))
        reader.recv_multipart()
    logged("a SUB is too slow")


def test_pulls_share_a_group_that_a_dead_pull_leaves(link, logged):
    first, second = (link("pull subscribe=jobs queue=workers").program() for _ in range(2))
    logged("has joined", 2)
    pusher = link("push publish=jobs").program()
    for _ in range(60):
        pusher.send_multipart([b"a", b"b"])
    takers = []
    for _ in range(60):
        takers.append(zmq.select([first, second], [], [], PATIENCE_S)[0][0])
        assert takers[-1].recv_multipart() == [b"a", b"b"]
    assert {*takers} == {first, second}
    first.close()
    logged("has left")
    for _ in range(10):
        pusher.send(b"c")
        assert second.recv() == b"c"


@pytest.mark.parametrize(("sender", "receiver"), [("pub", "sub"), ("push publish=t", "pull subscribe=t queue=q")])
def test_programs_that_bind_may_restart(link, context, tmp_path, sender, receiver):
    kinds = [it.split()[0].upper() for it in (sender, receiver)]
    link(f"{sender} connect=ipc://{tmp_path}/in")
    link(f"{receiver} connect=ipc://{tmp_path}/out")
    for frames in ([b"t", b"first"], [b"t", b"second"]):
        with context.socket(zmq.SocketType[kinds[0]]) as source, context.socket(zmq.SocketType[kinds[1]]) as sink:
            source.bind(f"ipc://{tmp_path}/in")
            sink.bind(f"ipc://{tmp_path}/out")
            if receiver == "sub":
                sink.subscribe(b"t")

            def arrives(frames=frames, source=source, sink=sink):
                source.send_multipart(frames)
                return sink.poll(100) and sink.recv_multipart() == frames

            eventually("a message arrives", arrives, PATIENCE_S)


def test_stored_events_wait_for_a_rep(link):
    assert ask(link("req").program(), "fdn.stream.publish stored.a 1") == "ok"
    link("pub durable").program("XPUB").send(b"stored.a 2")
    worker = link("rep subscribe=stored.> queue=late durable topic=word").program()
    assert [worker.recv_string(), ask(worker, "")] == ["stored.a 1", "stored.a 2"]


def test_curve_admits_only_the_listed_keys(link, logged, tmp_path):
    own, listed, stranger = (zmq.curve_keypair() for _ in range(3))
    (tmp_path / "secret").write_bytes(own[1])
    (tmp_path / "secret").chmod(0o600)
    (tmp_path / "keys").write_bytes(listed[0])
    bridge = link(f"dealer call=py.add body=json secret={tmp_path}/secret keys={tmp_path}/keys")

    def program(pair):
        return bridge.program(curve_serverkey=own[0], curve_publickey=pair[0], curve_secretkey=pair[1])

    for refused in (program(stranger), bridge.program()):
        with contextlib.suppress(zmq.Again):
            refused.send(b"[1, 1]", zmq.DONTWAIT)
    logged(f"does not list {stranger[0].decode()}")
    assert ask(program(listed), "[2, 3]") == "5"
    assert bridge.socket.received == 1

    dialler = link(f"dealer call=py.add body=json secret={tmp_path}/secret server={tmp_path}/keys")
    assert ask(dialler.program(curve_server=True, curve_secretkey=listed[1]), "[2, 3]") == "5"


def test_a_bridge_takes_no_path_that_is_in_use(link, tmp_path):
    (tmp_path / "file").write_text("mine")
    link(f"req bind=ipc://{tmp_path}/live")
    for name in ("file", "live"):
        with pytest.raises(fdn.ConfigError, match="in use"):
            link(f"req bind=ipc://{tmp_path}/{name}")
