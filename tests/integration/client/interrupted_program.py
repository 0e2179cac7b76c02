"""Programs whose signal handlers, logging handlers, finalizers and exit handlers use a blocking client or node.

The arguments are a function of this file, `client` or `node`, and the address of a node.
"""

import atexit
import faulthandler
import logging
import os
import signal
import sys
import threading

import fdn

SIGNALS = 10_000
CASE, FORM, ADDRESS = sys.argv[1:]


def start():
    if FORM == "client":
        sender = fdn.sync.Client(ADDRESS, timeout=30)
    else:
        sender = fdn.sync.Node(join=[ADDRESS], drain_timeout_s=30, stop_timeout_s=30)
        sender.start()
    sender.publish("t.start")
    return sender


class Hooked(dict):
    """A payload that runs a function while a client encodes it, which is under the client's lock."""

    def __init__(self, hook):
        super().__init__()
        self.hooks = [hook]

    def items(self):
        while self.hooks:
            self.hooks.pop()()
        return super().items()


def inside(sender, function):
    """Run a function under the client's lock, or on the node's loop."""
    if FORM == "client":
        sender.publish("other", Hooked(function))
    else:
        ended = threading.Event()
        sender._loop.call_soon_threadsafe(lambda: (function(), ended.set()))
        ended.wait()


class Forward(logging.Handler):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def emit(self, record):
        self.function(record.getMessage())


def signal_storm():
    sender, handled = start(), []
    total = SIGNALS if FORM == "client" else SIGNALS // 10

    def on_signal(*_):
        sender.publish("t.signal", len(handled))
        handled.append(None)

    signal.signal(signal.SIGALRM, on_signal)
    sent = timers = 0
    while len(handled) < total:
        if timers == len(handled) < total:
            timers += 1
            signal.setitimer(signal.ITIMER_REAL, (5 + timers % 97) / 1e6)
        sender.publish("t.number", sent)
        sent += 1
        if not sent % 300:
            assert sender.call("echo", sent, timeout=30) == sent
    sender.close()
    print(sent)


def close_in_signal(end):
    sender, ended = start(), []

    def on_signal(*_):
        sender.publish("t.last", "bye")
        sender.close()
        ended.append(end())

    signal.signal(signal.SIGTERM, on_signal)
    for number in range(500):
        sender.publish("t.number", number)
    if FORM == "client":
        inside(sender, lambda: signal.raise_signal(signal.SIGTERM))
        assert "idle" in repr(sender)
    else:
        signal.raise_signal(signal.SIGTERM)
    assert ended


def close_and_return():
    close_in_signal(bool)


def close_and_exit():
    close_in_signal(sys.exit)


def close_and_die():
    close_in_signal(lambda: os._exit(0))


def close_in_finalizer():
    sender = start()
    subscription = sender.subscribe("unused")

    class Owner:
        def __del__(self):
            words = ["bye"]
            sender.publish("t.last", *words)
            sender.cast("note", words)
            words.clear()
            subscription.close()
            try:
                sender.call("echo", 1)
            except fdn.Error as error:
                print(error.message)
            sender.close()

    inside(sender, lambda: bool(Owner()))


def log_from_both_sides():
    """One thread is inside the handler, and needs the sender. Code inside the sender logs, and needs the handler."""
    sender, is_inside, is_emitting = start(), threading.Event(), threading.Event()

    def forward(text):
        is_emitting.set()
        sender.publish("t.log", text)

    log = logging.getLogger("program")
    log.addHandler(Forward(forward))
    other = threading.Thread(target=lambda: (is_inside.wait(), log.warning("outside")))
    other.start()
    inside(sender, lambda: (is_inside.set(), is_emitting.wait(), log.warning("inside")))
    other.join()
    sender.close()


def log_everything():
    sender = start()
    logging.getLogger().setLevel(logging.DEBUG)
    logging.getLogger().addHandler(Forward(lambda text: sender.publish("t.log", text)))
    logging.getLogger("program").info("hello")
    sender.close()


def close_in_logging():
    sender = start()
    logging.getLogger().setLevel(logging.INFO)
    logging.getLogger().addHandler(
        Forward(lambda text: text == "bye" and (sender.publish("t.last", text), sender.close()))
    )
    logging.getLogger("program").critical("bye")


def publish_at_exit():
    if FORM == "client":  # registered before the client's module, so it runs after fdn's own exit handler
        atexit.register(lambda: [sender.publish("t.number", number) for number in range(20)])
    sender = start()
    atexit.register(sender.close)
    atexit.register(sender.publish, "t.last", "bye")


def finalizer_after_exit():
    class Owner:
        def __del__(self, error_class=fdn.Error, write=os.write):
            try:
                self.sender.publish("t.last", "late")
            except error_class as error:
                write(1, error.message.encode())
            self.sender.close()

    owner = globals()["owner"] = Owner()
    owner.sender = start()


faulthandler.dump_traceback_later(100, exit=True)
globals()[CASE]()
