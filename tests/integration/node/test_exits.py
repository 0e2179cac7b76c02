"""The exit of a program that has not stopped its node is an orderly stop."""

import contextlib
import json
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import fdn.sync
from fdn.testing import eventually
from tools.testing.hosts import missing

PEER = str(Path(__file__).with_name("exit_peer.py"))
WAIT_S = 25
LARGE = 25_000_000
SLOW = "ip link set lo up mtu 1500 && tc qdisc add dev lo root tbf rate 40mbit burst 64kb latency 50ms"
PATIENT = {"drain_timeout_s": 40, "stop_timeout_s": 10}


class Peer:
    """A process of `exit_peer.py`, with the lines of its output and its log."""

    def __init__(self, prefix, role, settings, **options):
        settings = {"bind": "tcp://127.0.0.1:0", "name": role, **PATIENT, **settings}
        self.process = subprocess.Popen(
            [*prefix, sys.executable, PEER, role, json.dumps({"settings": settings, **options})],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.lines = []
        self._changed = threading.Condition()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        for line in self.process.stdout:
            with self._changed:
                self.lines.append(line.rstrip())
                self._changed.notify_all()

    def wait_for(self, start):
        with self._changed:
            found = self._changed.wait_for(lambda: [it for it in self.lines if it.startswith(start)], WAIT_S)
        assert found, self.log
        return found[0]

    def is_polling(self):
        """Return whether the main thread sleeps, and not for a lock such as the GIL."""
        folder = Path(f"/proc/{self.process.pid}")
        state = (folder / "stat").read_text().rpartition(")")[2].split()[0]
        return state == "S" and "futex" not in (folder / "wchan").read_text()

    def go_on(self):
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def wait_exit(self):
        status = self.process.wait(WAIT_S)
        self._reader.join(WAIT_S)
        assert status == 0, self.log
        assert not re.search("Traceback|ERROR|Exception|Warning:", self.log), self.log

    @property
    def log(self):
        return "\n".join(it for it in self.lines if not it.startswith(("handled", "begun")))

    @property
    def handled(self):
        return [number for it in self.lines if it.startswith("handled") and (number := int(it.split()[1])) >= 0]

    @property
    def dropped(self):
        return sum(map(int, re.findall(r"dropped (\d+) (?:cast|event)", self.log)))

    def close(self):
        self.process.kill()
        self.process.wait()
        self._reader.join(WAIT_S)
        self.process.stdin.close()
        self.process.stdout.close()


@pytest.fixture
def pair():
    """Start a receiver and a sender. The sender begins with `go_on`."""
    with contextlib.ExitStack() as stack:

        def start(receiver, sender, is_slow=False):
            if is_slow and (reason := missing()):
                pytest.skip(reason)
            prefix = ["unshare", "--net", "sh", "-c", f'{SLOW} && exec "$@"', "sh"] if is_slow else []
            first = Peer(prefix, "receiver", receiver.pop("settings", {}), **receiver)
            stack.callback(first.close)
            first.endpoint = first.wait_for("ready").split()[1]
            prefix = ["nsenter", "--net", f"--target={first.process.pid}"] if is_slow else []
            if is_slow:
                sender["is_remote"] = True
            second = Peer(prefix, "sender", {"join": [first.endpoint], **sender.pop("settings", {})}, **sender)
            stack.callback(second.close)
            second.wait_for("ready")
            return first, second

        yield start


def finish(receiver):
    receiver.go_on()
    receiver.wait_exit()


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize(
    ("how", "verb", "count", "size"),
    [
        ("run", "cast", 1, 10),
        ("run", "publish", 3, LARGE),
        ("run", "cast", 1500, 20_000),
        ("open_loop", "cast", 3, LARGE),
        ("closed_loop", "publish", 1500, 20_000),
        ("thread", "publish", 3, LARGE),
        ("sync", "cast", 3, LARGE),
    ],
)
def test_a_sender_that_exits_delivers_everything_and_leaves(pair, tmp_path, how, verb, count, size):
    sending = {"how": how, "verb": verb, "count": count, "size": size, "settings": {"data_dir": str(tmp_path)}}
    receiver, sender = pair({}, sending)
    sender.go_on()
    sender.wait_exit()
    receiver.wait_for(f"handled {count - 1}")
    assert receiver.handled == list(range(count))
    # Copying large messages can block the sender on a busy machine, and the receiver then suspects it.
    assert not [it for it in sender.lines if re.search("WARNING (?!refuted:|.*event loop has been blocked)", it)]
    receiver.wait_for("INFO member sender left")


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("how", ["run", "sync"])
@pytest.mark.parametrize("verb", ["cast", "publish"])
def test_a_receiver_that_exits_finishes_its_backlog_before_its_lifespan(pair, tmp_path, how, verb):
    receiving = {"how": how, "pause_s": 0.03, "settings": {"data_dir": str(tmp_path)}}
    receiver, sender = pair(receiving, {"verb": verb, "count": 100, "size": 10, "waits": True})
    sender.go_on()
    sender.wait_for("sent")
    finish(receiver)
    assert receiver.handled == list(range(100))
    assert receiver.lines.index("lifespan ended") > receiver.lines.index("handled 99")


@pytest.mark.long(keep_one_in=4)
@pytest.mark.parametrize("how", ["run", "sync"])
@pytest.mark.parametrize("verb", ["cast", "publish"])
def test_a_receiver_counts_what_its_time_limit_leaves_unhandled(pair, how, verb):
    receiving = {"how": how, "pause_s": 0.5, "settings": {"drain_timeout_s": 0.7, "stop_timeout_s": 2}}
    receiver, sender = pair(receiving, {"verb": verb, "count": 400, "size": 10, "waits": True})
    sender.go_on()
    receiver.wait_for("handled 0")
    finish(receiver)
    # A thread cannot be cancelled, so a handler that was counted may still end before the process does.
    assert 400 <= len(receiver.handled) + receiver.dropped <= 400 + (how == "sync")


@pytest.mark.parametrize("how", ["run", "sync"])
def test_ctrl_c_stops_in_order_and_a_second_one_ends_the_wait(pair, how):
    receiving = {"how": how, "pause_s": 10 * WAIT_S, "settings": {"drain_timeout_s": 10 * WAIT_S}}
    receiver, sender = pair(receiving, {"verb": "cast", "count": 20, "size": 10})
    sender.go_on()
    sender.wait_exit()
    receiver.process.send_signal(signal.SIGINT)
    receiver.wait_for("DEBUG drain of node receiver: timers")
    if how == "run":  # asyncio raises the second interrupt at any line, and one inside `create_task` loses that task
        eventually("the loop waits", receiver.is_polling)
    receiver.process.send_signal(signal.SIGINT)
    receiver.wait_exit()
    assert receiver.dropped == 20


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "verb", "count", "size", "drain_s"),
    [("sync", "publish", 1, LARGE, 40), ("run", "cast", 2, LARGE, 0.5), ("run", "publish", 600, 20_000, 0)],
)
def test_over_a_slow_link_each_message_is_handled_or_counted(pair, how, verb, count, size, drain_s):
    sending = {"how": how, "verb": verb, "count": count, "size": size, "settings": {"drain_timeout_s": drain_s}}
    receiver, sender = pair({}, sending, is_slow=True)
    sender.go_on()
    sender.wait_exit()
    finish(receiver)
    assert receiver.handled == list(range(count - sender.dropped)), sender.log
    assert drain_s < 1 or not sender.dropped
    assert "not confirmed" not in sender.log


def test_a_link_is_not_idle_while_its_socket_holds_a_message(pair):
    sending = {"verb": "cast", "count": 8, "size": 1_000_000, "waits": True, "idle_close_s": 0.2}
    receiver, sender = pair({}, sending, is_slow=True)
    sender.go_on()
    receiver.wait_for("handled 7")


def test_messages_to_a_frozen_member_get_a_warning(pair):
    settings = {"drain_timeout_s": 0.5, "stop_timeout_s": 1}
    receiver, sender = pair({}, {"verb": "cast", "count": 5, "size": 10, "settings": settings})
    receiver.process.send_signal(signal.SIGSTOP)
    sender.go_on()
    sender.wait_exit()
    assert sender.log.count("receiver has not confirmed its last messages") == 1


def test_the_clients_of_a_node_that_exits_move_without_loss(pair):
    receiver, sender = pair({}, {"verb": "cast", "count": 0, "size": 10, "waits": True})
    sender.go_on()
    seen, count = [], 0
    with (
        fdn.sync.Node(join=[receiver.endpoint], bind="tcp://127.0.0.1:0") as publisher,
        fdn.sync.Client(receiver.endpoint) as client,
    ):
        subscription = client.subscribe("numbers", lambda event: seen.append(event.payload))
        while receiver.process.poll() is None:
            publisher.publish("numbers", count)
            client.call("fdn.node.ping")
            if (count := count + 1) == 50:
                receiver.go_on()
        subscription.drain()
    receiver.wait_exit()
    assert seen == list(range(count))


@pytest.mark.parametrize("has_handler", [True, False])
def test_closing_a_blocking_subscription_counts_its_buffer(caplog, has_handler):
    caplog.set_level("INFO")
    begun, released = threading.Event(), threading.Event()

    def handle(event):
        begun.set()
        released.wait(WAIT_S)

    with fdn.sync.Node(bind="tcp://127.0.0.1:0") as node:
        subscription = node.subscribe("numbers", handle if has_handler else None)
        for number in range(300):
            node.publish("numbers", number)
        assert begun.wait(WAIT_S) if has_handler else next(subscription).payload == 0
        subscription.close()
        released.set()
    assert sum(map(int, re.findall(r"dropped (\d+) event", caplog.text))) == 299


def test_a_blocking_handler_can_stop_its_node(caplog):
    stopped = threading.Event()
    with fdn.sync.Node(bind="tcp://127.0.0.1:0", drain_timeout_s=10 * WAIT_S) as node:
        node.subscribe("quit", lambda event: (node.stop(), stopped.set()))
        node.publish("quit", None)
        assert stopped.wait(WAIT_S)
    assert "dropped" not in caplog.text
