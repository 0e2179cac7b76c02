"""A tunnel ends a connection between two messages, when a bridge stops or a group moves."""

import contextlib

import pytest
import zmq

from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S


@pytest.fixture
def bound(context):
    """Return a function that returns a bound socket and its port."""
    with contextlib.ExitStack() as stack:

        def bound(kind, **options):
            program = context.socket(getattr(zmq, kind))
            stack.callback(program.close, 0)
            for name, value in options.items():
                setattr(program, name, value)
            return program, program.bind_to_random_port("tcp://127.0.0.1")

        yield bound


def test_a_move_lets_an_open_request_of_another_name_finish(link, logged, bound):
    servers = [{name: bound("ROUTER") for name in "ab"} for _ in range(2)]
    lines = [[f"tunnel connect={port} serve=moved_{name}" for name, (_, port) in it.items()] for it in servers]
    link(*lines[0])
    logged(" offers ", 2)
    calling = link("tunnel call=moved_a", "tunnel call=moved_b")
    caller = calling.program("REQ", calling.others[0].address)
    caller.send(b"question")
    request = servers[0]["b"][0].recv_multipart()
    link(*lines[1])
    logged(" offers ", 4)
    servers[0]["a"][0].close(0)
    dealer = calling.program("DEALER")
    eventually("the group moves", lambda: dealer.send(b"") or servers[1]["a"][0].poll(10), PATIENCE_S)
    servers[0]["b"][0].send_multipart(request)
    assert caller.recv() == b"question"
