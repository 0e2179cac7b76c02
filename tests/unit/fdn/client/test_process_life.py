"""A client or node survives what its process does: gevent's polling, forks, signals, `chdir` and `dictConfig`."""

import contextlib
import itertools
import os
import select
import subprocess
import sys
import threading

import pytest

import fdn.sync
from fdn.client import client_sockets
from fdn.client.client_send_queue import ClientSendQueue, ConnectionCredit
from fdn.settings import Settings
from fdn.settings.fields import with_absolute_paths
from fdn.settings.messages import BlobSettings
from tests.unit.fdn.client.fake_node import EVENT, UNSUBSCRIBE

pytestmark = pytest.mark.timeout(120)


def run(program, *arguments):
    source = f"import os, sys\n{program}"
    ran = subprocess.run([sys.executable, "-c", source, *arguments], capture_output=True, text=True, timeout=100)
    assert (ran.returncode, ran.stderr) == (0, "")
    return ran.stdout


def test_no_descriptor_is_closed_during_a_poll_or_polled_after_its_close(node, monkeypatch):
    """gevent aborts the process in both cases."""
    polled, closed, faults = set(), set(), []
    real_poll, real_close = select.poll, client_sockets._ChannelSocket.close

    class Poll:
        def __init__(self):
            self._poll, self._descriptors = real_poll(), set()

        def register(self, descriptor, events):
            self._descriptors.add(descriptor)
            self._poll.register(descriptor, events)

        def unregister(self, descriptor):
            self._descriptors.remove(descriptor)
            self._poll.unregister(descriptor)

        def poll(self, timeout):
            polled.update(self._descriptors)
            faults.extend(polled & closed)
            try:
                return self._poll.poll(timeout)
            finally:
                polled.clear()

    def close(socket, linger_ms=0):
        closed.update(socket.descriptors)
        faults.extend(polled & closed)
        real_close(socket, linger_ms)

    monkeypatch.setattr("fdn.sync.io_thread.select", type("select", (), {"poll": Poll, "POLLIN": select.POLLIN}))
    monkeypatch.setattr(client_sockets._ChannelSocket, "close", close)
    for number in range(5):
        closed.clear()
        with fdn.sync.Client(node.endpoint, timeout=20) as client:
            assert client.call("echo", number) == number
        assert closed
    assert not faults


def test_the_main_thread_opens_no_socket_because_a_signal_may_raise_there(node, monkeypatch):
    threads, dial = set(), client_sockets.ClientSockets._dial
    monkeypatch.setattr(
        client_sockets.ClientSockets, "_dial", lambda *it: (threads.add(threading.current_thread()), dial(*it))
    )
    with fdn.sync.Client(node.endpoint, timeout=20) as client:
        client.publish("log", client.call("echo", 1))
    assert threads
    assert threading.main_thread() not in threads


def test_an_exception_after_any_call_leaves_the_counts_of_the_send_queue_right():
    for place in itertools.count():
        queue, returns = ClientSendQueue("events"), itertools.count()

        def interrupt(frame, event, argument, place=place, returns=returns):
            if event in ("call", "c_return") and next(returns) == place:
                raise KeyboardInterrupt

        with contextlib.suppress(KeyboardInterrupt):
            sys.setprofile(interrupt)
            for _ in range(2):
                queue.put_one_way(EVENT, "log", b"\x01")
            for _ in range(2):
                queue.put_one_way(EVENT, "log", b"\x01", {11: {"a": "b"}})
            queue.next_batch(ConnectionCredit((0, 0), 0), 0.0)
            sys.setprofile(None)
            break
        queue.next_batch(ConnectionCredit((0, 0), 0), 0.0)
        assert (len(queue), queue._data_bytes) == (0, 0)
    assert place > 20


ENDS_WITHOUT_EXIT_HANDLERS = """
exit_before = os._exit
if not os.fork():
    import fdn.scopes.child_exit, fdn.sync
    fdn.scopes.child_exit._HOOK_S = 60
    client = fdn.sync.Client(sys.argv[1], timeout=20)
    for number in range(200):
        client.publish(f"log.{number}", number)
    os._exit(7)
import fdn.sync
with fdn.sync.Client(sys.argv[1], timeout=20):
    print(os.waitstatus_to_exitcode(os.wait()[1]), os._exit is exit_before)
"""


def test_the_events_of_a_forked_child_leave_before_its_os_exit(node):
    assert run(ENDS_WITHOUT_EXIT_HANDLERS, node.endpoint) == "7 True\n"
    assert [it[5] for it in node.said_by_client("events", EVENT)] == list(range(200))


COUNTS_CONNECTIONS = """
import warnings, fdn.sync
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
def connections():
    with open("/proc/net/tcp") as table:
        sockets = {f"socket:[{line.split()[9]}]" for line in table}
    paths = [f"/proc/self/fd/{it}" for it in os.listdir("/proc/self/fd")]
    return sum(os.readlink(it) in sockets for it in paths if os.path.lexists(it))
with fdn.sync.Client(sys.argv[1], timeout=20) as client, client.subscribe("log"), client.serve("work", abs):
    if not os.fork():
        sys.exit(connections())
    print(os.wait()[1], connections(), client.call("echo", 5), client.connections, flush=True)
    os._exit(0)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_forked_child_keeps_no_connection_and_leaves_the_parents_blocks_normally(node):
    assert run(COUNTS_CONNECTIONS, node.endpoint) == "0 3 5 1\n"
    assert not node.said_by_client("events", UNSUBSCRIBE)


HOSTS_A_NODE = """
import logging.config, warnings, fdn.sync
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
os.chdir(sys.argv[1])
node = fdn.sync.Node(data_dir="data")
def make_handler():
    node.start()
    return logging.NullHandler()
logging.config.dictConfig({"version": 1, "handlers": {"cluster": {"()": make_handler}}})
os.mkdir("elsewhere")
os.chdir("elsewhere")
node.streams.create("orders", "orders")
node.publish("orders", 1, durable=True)
with fdn.sync.Client(node.endpoint, timeout=20) as client, node.subscribe("log"):
    with node.subscribe("orders", durable="a") as events, client.subscribe("orders", durable="b"):
        if not os.fork():
            sys.exit(0)
        print(os.wait()[1], next(events).payload, os.listdir())
node.stop()
"""


@pytest.mark.long
def test_a_node_starts_in_dictconfig_survives_chdir_and_lets_a_child_leave_durable_subscriptions(tmp_path):
    assert run(HOSTS_A_NODE, str(tmp_path)) == "0 1 []\n"


def test_each_relative_path_of_the_settings_becomes_absolute(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    backup = type(Settings().section("backup"))(dir="backups")
    given = Settings(data_dir="data", blobs=BlobSettings(spool_dir="spool"), parts={"backup": backup})
    found = with_absolute_paths(given)
    paths = [found.data_dir, found.blobs.spool_dir, found.section("backup").dir]
    assert paths == [os.path.join(os.getcwd(), it) for it in ("data", "spool", "backups")]
    assert (given.data_dir, found.key_file) == ("data", "")
    assert with_absolute_paths(found) is found


DRAWS_AFTER_A_FORK = """
import warnings, fdn.sync
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
with fdn.sync.Node(data_dir=":temp:") as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
    numbers = client.sequence("invoice")
    numbers.next()
    if not os.fork():
        try:
            print(numbers.next(), flush=True)
        except fdn.Error as error:
            print("fork" in error.message, flush=True)
        os._exit(0)
    os.wait()
    print(numbers.next())
"""


def test_a_forked_child_draws_no_number_from_its_parents_block():
    assert run(DRAWS_AFTER_A_FORK) == "True\n2\n"


READS_CONFIG_AFTER_A_FORK = """
import asyncio, logging, time, warnings, fdn.sync
logging.disable(logging.WARNING)  # of each override
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
class Shop(fdn.Config):
    size: int = 1
def in_child(config):
    if not os.fork():
        with fdn.sync.Client(endpoint, timeout=60) as writer:
            size = writer.config(Shop).get().size + 1
            writer.config(Shop).override(size=size)
            print(config.now.size == size, end=" ")
            writer.config(Shop).override(size=size + 1)
            ends_at = time.monotonic() + 20
            while config.now.size == size and time.monotonic() < ends_at:
                writer.ping()
        print(config.now.size == size + 1, flush=True)
        os._exit(0)
    os.wait()
async def main():
    async with fdn.Client(endpoint, timeout=60) as client:
        client.config(Shop).now
        in_child(client.config(Shop))
with fdn.sync.Node(parts={"config": {"check_timeout_s": 60}}) as node:
    node.config(Shop)
    endpoint = node.endpoint
    with fdn.sync.Client(endpoint, timeout=60) as client:
        client.config(Shop).now
        in_child(client.config(Shop))
    asyncio.run(main())
"""


def test_a_clients_configuration_follows_the_cluster_in_a_forked_child():
    assert run(READS_CONFIG_AFTER_A_FORK) == "True True\n" * 2
