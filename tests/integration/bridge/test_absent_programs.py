"""Messages wait for a program that restarts."""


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
