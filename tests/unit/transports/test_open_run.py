from fdn.transports.open_run import CLOSED_RUN, OpenRun


def test_a_run_accepts_bodies_up_to_its_capacity() -> None:
    run = OpenRun("log.write", bytes_max=100, messages_max=9)
    assert run.add(bytes(60))
    assert not run.add(bytes(60))
    assert run.add(None)
    assert run.bodies == [bytes(60), None]
    assert run.size == 70  # with a header for each


def test_a_run_accepts_no_more_than_its_message_limit() -> None:
    run = OpenRun("log.write", bytes_max=1000, messages_max=9)
    assert run.add(b"a")
    run.messages_max = 2
    assert run.add(b"b")
    assert not run.add(b"c")


def test_a_closed_one_takes_nothing() -> None:
    run = OpenRun("log.write", bytes_max=100, messages_max=9)
    run.add(b"a")
    assert run.close() == 6
    assert not run.add(None)
    assert not CLOSED_RUN.add(None)
    assert CLOSED_RUN.size == 0
