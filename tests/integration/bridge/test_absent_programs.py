"""Messages wait for a program that restarts."""

import zmq

from fdn.client.streams import ClientService
from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S


def test_a_push_waits_for_its_workers_beside_a_subscriber(link, logged):
    observer = link("sub").program(subscribe=b"")
    workers = link("pull subscribe=observed queue=q")
    worker = workers.program()
    logged("has subscribed")
    logged("has joined")
    pusher = link("push publish=observed timeout=inf").program()
    pusher.send(b"first")
    assert worker.recv() == b"first"
    worker.close()
    logged("has left")
    pusher.send(b"second")
    logged("the PUSH waits, because observed has no receiver in the group q")
    assert workers.program().recv() == b"second"
    assert [observer.recv_multipart()[1] for _ in range(2)] == [b"first", b"second"]


def test_a_push_waits_for_the_first_worker_of_its_own_bridge(link, logged):
    link("sub").program(subscribe=b"")
    logged("has subscribed")
    bridge = link("push publish=early timeout=inf", "pull subscribe=early queue=q")
    bridge.program().send(b"job")
    logged("early has no receiver in the group q")
    assert bridge.program("PULL", bridge.others[0].address).recv() == b"job"


def test_a_group_that_stays_absent_does_not_stop_the_other_receivers(link, logged, monkeypatch):
    monkeypatch.setattr("fdn.bridge.one_way._ABSENT_GROUP_S", 0.1)
    observer = link("sub topic=none").program(subscribe=b"")
    logged("has subscribed")
    link("push publish=retired timeout=inf", "pull subscribe=retired queue=q").program().send(b"job")
    assert observer.recv() == b"job"
    logged("the group q misses the messages of retired")


def test_casts_wait_for_a_rep_that_restarts(link, logged, client, context, tmp_path, monkeypatch):
    offers = []
    on_offer = ClientService.__aenter__
    monkeypatch.setattr(ClientService, "__aenter__", lambda it: offers.append(it._service) or on_offer(it))
    bridge = link(f"rep connect=ipc://{tmp_path}/s serve=restarted concurrency=1 body=json timeout=1h")
    with context.socket(zmq.REP) as replier:
        replier.bind(f"ipc://{tmp_path}/s")
        logged("offers restarted")
        for number in range(20):
            client.cast("restarted", number)
        eventually("the casts wait at the bridge", lambda: offers[0].queued == 19, PATIENCE_S)
        assert replier.recv_json() == 0
    eventually("the open cast has failed", lambda: bridge.socket.refused, PATIENCE_S)
    with context.socket(zmq.REP) as replier:
        replier.bind(f"ipc://{tmp_path}/s")
        logged("offers restarted", 2)
        client.cast("restarted", 20)
        for number in range(1, 21):
            assert replier.recv_json() == number
            replier.send_json(None)
        eventually("all replies have arrived", lambda: bridge.socket.sent == 20, PATIENCE_S)
        assert bridge.counts() == {"received": 21, "sent": 20, "refused": 1}
