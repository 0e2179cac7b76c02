"""SUBs get what a plain PUB would send them."""

import pytest
import zmq

from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S


def test_a_socket_with_one_subject_filters_by_the_bytes_of_the_messages(link, logged):
    subscriber = link("sub subscribe=news").program(subscribe=b"news")
    logged("has subscribed")
    publisher = link("pub publish=news").program("XPUB")
    for frames in ([b"sport", b"2:1"], [b"news", b"rain"], [b"ads buy"], [b"news sun"]):
        publisher.send_multipart(frames)
    assert [subscriber.recv_multipart() for _ in range(2)] == [[b"news", b"rain"], [b"news sun"]]


def test_a_prefix_that_matches_a_subject_and_some_of_its_messages_is_warned_of(link, logged):
    link("sub").program(subscribe=b"mixed")
    logged("has subscribed")
    publisher = link("pub publish=mixed").program("XPUB")
    publisher.send(b"mixed 1")
    publisher.send(b"other 2")
    logged("set topic=none")


@pytest.mark.parametrize("is_one_proxy", [True, False])
def test_a_proxy_that_is_linked_both_ways_is_warned_of(link, logged, context, caplog, is_one_proxy, monkeypatch):
    monkeypatch.setattr("fdn.bridge.proxy_loops._SAMPLE_S", PATIENCE_S)
    with context.socket(zmq.XSUB) as front, context.socket(zmq.XPUB) as back:
        ports = [it.bind_to_random_port("tcp://127.0.0.1") for it in (front, back)]
        link(f"sub connect={ports[0]}", f"pub connect={ports[1]}")
        subscriptions = []

        def is_judged():
            while back.poll(0):
                subscription = back.recv()
                subscriptions.append(subscription)
                if is_one_proxy:
                    front.send(subscription)
            back.send(b"tick")  # a PUB that repeats a message is no loop
            while front.poll(0):
                event = front.recv()
                if is_one_proxy:
                    back.send(event)
                    break
            return "circles" in caplog.text if is_one_proxy else any(b"probe" in it for it in subscriptions)

        if not is_one_proxy:
            front.send(b"\1")
        eventually("the bridge has the subscriptions", is_judged, PATIENCE_S)
    assert ("circles" in caplog.text) == is_one_proxy


def test_an_extension_type_of_messagepack_arrives_unchanged(link, logged):
    subscriber = link("sub subscribe=prices body=msgpack").program(subscribe=b"")
    logged("has subscribed")
    message = b"\x81\xa5price\xd6\x2a1.10"
    link("pub publish=prices body=msgpack").program("XPUB").send(message)
    assert subscriber.recv() == message


@pytest.mark.parametrize(("body", "message"), [("json", b'{"a":1}'), ("msgpack", b"\x81\xa1a\1")])
def test_a_prefix_selects_the_one_subject_of_messages_whose_format_has_no_topic(link, logged, body, message):
    subscriber = link(f"sub subscribe=values.{body} body={body}").program(subscribe=b"values.")
    logged("has subscribed")
    link(f"pub publish=values.{body} body={body}").program("XPUB").send(message)
    assert subscriber.recv_multipart() == [f"values.{body}".encode(), message]


def test_the_log_explains_a_prefix_that_matches_the_one_subject_and_no_message(link, logged):
    link("sub subscribe=degrees").program(subscribe=b"degrees")
    logged("has subscribed")
    link("pub publish=degrees").program("XPUB").send(b"21.5")
    logged("set topic=frame")


def test_an_xpub_beside_a_proxy_sees_only_the_subscription_to_everything(link, logged):
    bridge = link("sub", "pub")
    publisher = bridge.program("XPUB", bridge.others[0].address)
    proxy = bridge.program("XSUB")
    proxy.send(b"\1")
    logged("has subscribed")
    for number in range(100):
        publisher.send(b"counter %d" % number)
        assert proxy.recv() == b"counter %d" % number
    assert not publisher.poll(0)
