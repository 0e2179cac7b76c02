"""A node, bridges and a ZeroMQ context, all in this process."""

import contextlib
import logging

import pytest
import zmq
import zmq.auth

import fdn
import fdn.sync
from fdn.testing import eventually
from tests.integration.bridge.linking import PATIENCE_S, Link, app


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("bridged"))
    with (
        fdn.sync.Node(app, name="n1", bind="tcp://127.0.0.1:0", data_dir=folder, expect=1) as node,
        fdn.sync.Client(node.endpoint, timeout=PATIENCE_S) as client,
    ):
        yield client


@pytest.fixture
def context():
    context = zmq.Context()
    context.rcvtimeo = context.sndtimeo = PATIENCE_S * 1000
    yield context
    context.destroy(0)


@pytest.fixture
def link(client, context, caplog):
    caplog.set_level(logging.INFO, "fdn.bridge")
    with contextlib.ExitStack() as stack:

        def link(*lines, endpoint=client.endpoint, **options):
            return stack.enter_context(contextlib.closing(Link(lines, endpoint, context, **options)))

        yield link
        context.destroy(0)
    assert [it.message for it in caplog.get_records("call") if it.levelno >= logging.ERROR] == []


@pytest.fixture
def logged(caplog):
    return lambda text, count=1: eventually(text, lambda: caplog.text.count(text) >= count, PATIENCE_S)


@pytest.fixture
def curve(tmp_path):
    """Return the options of a bridge's socket, and those of its programs."""
    own, program = zmq.curve_keypair(), zmq.curve_keypair()
    (tmp_path / "secret").write_bytes(own[1])
    (tmp_path / "secret").chmod(0o600)
    (tmp_path / "keys").write_bytes(program[0])
    options = {"curve_serverkey": own[0], "curve_publickey": program[0], "curve_secretkey": program[1]}
    return f"secret={tmp_path}/secret keys={tmp_path}/keys", options
