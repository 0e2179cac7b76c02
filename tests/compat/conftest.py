"""One node serves all cases, and each case has a session of its own."""

import pytest

import fdn
from fdn.foundation import Config, ConfigLogic, Foundation, GracefulDegradation, current_pid


@pytest.fixture(scope="module")
def node():
    with fdn.sync.Node(name="n1", data_dir=":temp:") as node:
        node.kv.put("founded", "", timeout=60)
        yield node


@pytest.fixture
def services(node):
    Foundation.initialize(node=node, test_mode=True).unwrap()
    yield
    Foundation.shutdown()
    Foundation.initialize(node=node).unwrap()
    if Config.get().value != ConfigLogic.reset_config():
        Config.reset().unwrap()
    Foundation.shutdown()
    GracefulDegradation.cleanup_fallback_system()
    current_pid().mailbox.clear()
