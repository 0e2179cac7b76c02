"""Typed sockets wait, push back and route as their types do in plain ZeroMQ, and their counters add up."""

import asyncio
import concurrent.futures
import itertools
import pickle
import threading

import pytest
import zmq

import fdn
from fdn.bridge import callers, one_way, sockets, subs
from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S, ask


def numbered(count, size=1000):
    return [b"%d " % number + bytes(size) for number in range(count)]


def send_all(socket, messages):
    for message in messages:
        socket.send(message)


@pytest.fixture
def pool(link):
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        yield pool


@pytest.mark.parametrize(
    ("sender", "receiver"),
    [("push publish=later", "pull subscribe=later queue=q"), ("push cast=later", "rep serve=later")],
)
def test_a_push_waits_for_its_receiver(link, logged, sender, receiver):
    bridge = link(f"{sender} timeout=inf")
    bridge.program().send(b"job")
    logged("later has no receiver")
    assert link(receiver).program().recv() == b"job"
    assert bridge.counts() == {"received": 1, "sent": 1}


def test_a_push_drops_after_its_timeout_until_a_subscriber_appears(link, logged):
    bridge = link("push publish=unheard timeout=1s")
    pusher = bridge.program()
    send_all(pusher, numbered(700, 0))
    eventually("all are counted", lambda: bridge.socket.drops.count == 700, PATIENCE_S)
    puller = link("pull subscribe=unheard queue=q").program()
    logged("has joined")
    pusher.send(b"heard")
    assert puller.recv() == b"heard"
    assert bridge.counts()["dropped"] == 700


def test_a_slow_pull_slows_its_push(link, logged, pool, monkeypatch):
    monkeypatch.setattr(one_way, "_FULL_S", 0.2)
    receiver, sender = link("pull subscribe=slow queue=q limit=10"), link("push publish=slow")
    puller = receiver.program(rcvhwm=10)
    jobs = numbered(600, 100_000)
    sending = pool.submit(send_all, sender.program(), jobs)
    logged("is full")
    assert sender.socket.received < len(jobs)
    assert [puller.recv() for _ in jobs] == jobs
    sending.result()
    assert sender.counts() == receiver.counts() == {"received": len(jobs), "sent": len(jobs)}


def test_a_stalled_pull_leaves_the_jobs_to_the_others(link, logged, pool):
    stalled = link("pull subscribe=shared queue=q limit=2").program(rcvhwm=2)
    quick = link("pull subscribe=shared queue=q").program()
    logged("has joined", 2)
    jobs = numbered(600, 100_000)
    pool.submit(send_all, link("push publish=shared").program(), jobs)
    arrived = [quick.recv() for _ in range(400)]  # more than its half
    while len(arrived) < len(jobs):
        arrived.append(zmq.select([stalled, quick], [], [], PATIENCE_S)[0][0].recv())
    assert sorted(arrived) == sorted(jobs)


def test_a_queue_that_ends_with_its_connection_is_not_counted_as_sent(link, logged, client):
    bridge = link("pull subscribe=unread queue=q")
    bridge.program(rcvhwm=1, rcvbuf=4096)
    logged("has joined")
    for _ in range(40):
        client.publish("unread", bytes(500_000))
    eventually("all are queued", lambda: bridge.socket.received == 40, PATIENCE_S)
    assert bridge.counts()["unknown"] > 20
    logged("may be lost")


@pytest.mark.parametrize(("earlier", "later"), [(b"", b"over.a."), (b"over.a.", b"over.")])
def test_a_sub_that_leaves_takes_no_event_from_another(link, logged, earlier, later):
    bridge = link("sub")
    leaving = bridge.program(subscribe=earlier)
    logged("has subscribed")
    staying = bridge.program(subscribe=later)
    logged("has subscribed", 2)
    publisher = link("pub").program("XPUB")
    events = [b"over.a.b %d" % number for number in range(900)]
    send_all(publisher, events)
    leaving.recv()
    leaving.close()
    assert [staying.recv() for _ in events] == events


def test_a_sub_whose_subscription_is_not_open_yet_keeps_the_events_of_a_leaving_sub(link, logged, monkeypatch):
    subscribe, remove = fdn.Client.subscribe, subs._Subs._remove
    is_subscribing, has_left = threading.Event(), threading.Event()

    async def subscribe_slowly(client, pattern, **options):
        if pattern == "late.>":
            is_subscribing.set()
            await asyncio.Future()
        return await subscribe(client, pattern, **options)

    monkeypatch.setattr(fdn.Client, "subscribe", subscribe_slowly)
    monkeypatch.setattr(subs._Subs, "_remove", lambda *arguments: (remove(*arguments), has_left.set()))
    bridge = link("sub")
    leaving = bridge.program(subscribe=b"")
    logged("has subscribed")
    staying = bridge.program(subscribe=b"late.")
    assert is_subscribing.wait(PATIENCE_S)
    leaving.close()
    assert has_left.wait(PATIENCE_S)
    link("pub").program("XPUB").send(b"late.a 1")
    assert staying.recv() == b"late.a 1"


@pytest.mark.parametrize(("sender", "receiver"), [("pub", "sub"), ("pub publish=shape", "sub subscribe=shape")])
def test_a_message_without_a_topic_keeps_its_shape(link, logged, sender, receiver):
    subscriber = link(receiver).program(subscribe=b"")
    logged("has subscribed")
    publisher = link(sender).program("XPUB")
    for frames in ([pickle.dumps([*range(100, 250)])], [bytes(5000), b""], [b"fdn.x 1"], [b"." * 400], [b"1.5 2"]):
        publisher.send_multipart(frames)
        assert subscriber.recv_multipart() == frames


def test_a_req_with_retries_waits_for_its_rep(link, logged):
    bridge = link("req call=tardy retries=1 timeout=inf")
    caller = bridge.program()
    caller.send(b"question")
    logged("requests wait: no node offers 'tardy'")
    replier = link("rep serve=tardy").program()
    replier.send(replier.recv())
    assert caller.recv() == b"question"
    assert ask(link("req call=never retries=1 timeout=200ms").program(), "").startswith("fdn.error ")
    assert bridge.counts() == {"received": 1, "sent": 1}


@pytest.mark.parametrize("envelope", ["empty", "none"])
def test_a_surplus_reply_reaches_no_other_caller(link, logged, context, envelope):
    with context.socket(zmq.ROUTER) as router:
        bridge = link(f"router connect={router.bind_to_random_port('tcp://127.0.0.1')} serve=chat envelope={envelope}")
        caller = link("req call=chat retries=1").program()
        former = None
        for number in range(5):
            caller.send(b"%d" % number)
            request = router.recv_multipart()
            if former:
                router.send_multipart(former)
                eventually("the surplus is counted", lambda n=number: bridge.socket.drops.count == n, PATIENCE_S)
            router.send_multipart(former := request)
            assert caller.recv() == b"%d" % number
    logged("--tunnel")
    assert bridge.counts() == {"received": 9, "sent": 5, "dropped": 4}


@pytest.mark.parametrize("concurrency", [1, 2])
def test_waiting_lock_requests_block_no_release(link, client, concurrency):
    bridge = link(f"req concurrency={concurrency} limit=3")
    holder, *waiters = (bridge.program() for _ in range(4))
    name = f"crowded{concurrency}"
    token = ask(holder, f"fdn.lock.acquire {name}").split()[1]
    for waiter in waiters:
        waiter.send_string(f"fdn.lock.acquire {name}")
    eventually("all wait", lambda: len(client.lock(name).look().waiting) == 3, PATIENCE_S)
    assert ask(bridge.program(), f"fdn.lock.acquire {name}").startswith("fdn.error overloaded")
    assert ask(holder, "fdn.kv.del nothing") == "ok 0"
    assert ask(holder, f"fdn.lock.release {name} {token}") == "ok"
    assert zmq.select(waiters, [], [], PATIENCE_S)[0][0].recv().startswith(b"ok ")


def test_a_flooding_dealer_keeps_its_connection_and_spares_the_others(link, logged, monkeypatch):
    monkeypatch.setattr(callers, "_AHEAD_BYTES_MAX", 40_000)
    replier = link("rep serve=flooded").program()
    logged("offers flooded")
    bridge = link("dealer concurrency=2 heartbeat=1h")
    flood = bridge.program()
    send_all(flood, [b"flooded x"] * 100)
    eventually("all are read", lambda: bridge.socket.received == 100, PATIENCE_S)
    assert ask(bridge.program(), "fdn.barrier.wait beside 1").startswith("ok")
    replies = []
    while len(replies) < 100:
        for readable in zmq.select([replier, flood], [], [], PATIENCE_S)[0]:
            replier.send(replier.recv()) if readable is replier else replies.append(flood.recv()[:20])
    assert [kind for kind, _ in itertools.groupby(replies)] == [b"x", b"fdn.error overloaded"]


def test_the_bridge_names_a_wrong_socket_type_and_dials_again(link, logged, context, tmp_path):
    with context.socket(zmq.PUB) as wrong:
        wrong.bind(f"ipc://{tmp_path}/s")
        link(f"rep connect=ipc://{tmp_path}/s serve=mistyped")
        logged("own socket is a REP")
    with context.socket(zmq.REP) as right:
        right.bind(f"ipc://{tmp_path}/s")
        logged("offers mistyped")


def test_one_socket_has_several_addresses(link, context):
    with context.socket(zmq.PULL) as one, context.socket(zmq.PULL) as other, context.socket(zmq.PUSH) as pusher:
        ports = [it.bind_to_random_port("tcp://127.0.0.1") for it in (one, other)]
        link(f"pull connect={ports[0]},{ports[1]} subscribe=both queue=q")
        pusher.connect(link("push bind=0 bind=0 publish=both").socket.addresses[1])
        eventually("both get jobs", lambda: pusher.send(b"") or (one.poll(0) and other.poll(0)), PATIENCE_S)


def test_a_message_whose_frames_exceed_the_limit_is_refused(link, monkeypatch):
    monkeypatch.setattr(sockets, "MESSAGE_BYTES_MAX", 5000)
    bridge = link("req call=py.note")
    program = bridge.program()
    program.send_multipart([bytes(2000)] * 3)
    assert program.recv().startswith(b"fdn.error bad_request the frames of a message exceed")
    assert bridge.counts() == {"received": 1, "refused": 1}


def test_routers_without_ids_share_the_requests_and_avoid_an_absent_one(link, context, tmp_path):
    with context.socket(zmq.ROUTER) as one, context.socket(zmq.ROUTER) as other:
        port = one.bind_to_random_port("tcp://127.0.0.1")
        other.bind(f"ipc://{tmp_path}/other")
        bridge = link(f"router connect=ipc://{tmp_path}/none,localhost:{port},ipc://{tmp_path}/other serve=pair")
        eventually("both are connected", lambda: len(bridge.socket.connections) == 2, PATIENCE_S)
        caller = link("req call=pair retries=1").program()
        takers = []
        for number in range(41):
            caller.send(b"%d" % number)
            takers.append(zmq.select([one, other], [], [], PATIENCE_S)[0][0])
            takers[-1].send_multipart(takers[-1].recv_multipart())
            assert caller.recv() == b"%d" % number
        assert takers[1:].count(one) == takers[1:].count(other)


def test_a_waiting_request_is_not_begun_after_its_req_has_left(link, logged):
    bridge = link("req call=deserted retries=1 timeout=inf")
    with bridge.program(linger=0) as leaving:
        leaving.send(b"stale")
        logged("requests wait")
    logged("its REQ has left")
    caller = bridge.program()
    caller.send(b"fresh")
    replier = link("rep serve=deserted").program()
    replier.send(replier.recv())
    assert caller.recv() == b"fresh"
    assert bridge.counts() == {"received": 2, "sent": 1, "refused": 1}


def test_a_callers_longer_deadline_governs_a_rep_without_a_timeout(link, monkeypatch):
    monkeypatch.setattr("fdn.bridge.repliers._TIMEOUT_S", {"serve": 0.01})
    replier = link("rep serve=patient").program()
    caller = link("req call=patient retries=1 timeout=inf").program()
    caller.send(b"question")
    replier.recv()
    assert not caller.poll(300)
    replier.send(b"answer")
    assert caller.recv() == b"answer"


def test_a_sub_that_filters_by_a_fixed_subject_gets_a_topic_unless_another_takes_the_bare_message(link, logged):
    bridge = link("sub")
    by_subject = bridge.program(subscribe=b"sensors.")
    by_bytes = bridge.program(subscribe=b"bare")
    logged("has subscribed", 2)
    publisher = link("pub publish=sensors.temp").program("XPUB")
    send_all(publisher, [b"bare 1", b"21.5"])
    assert by_bytes.recv_multipart() == [b"bare 1"]
    assert by_subject.recv_multipart() == [b"sensors.temp", b"21.5"]
    logged("filters by the subject sensors.temp misses events")
