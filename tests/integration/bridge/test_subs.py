"""SUBs get what a plain PUB would send them."""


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
