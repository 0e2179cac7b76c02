"""The traffic of each host program. The variable SENDER chooses a client or a node, and SEED names the receiver."""

import os

import fdn

EVENTS = 200
IS_NODE = os.environ.get("SENDER") == "node"


def make(api=fdn.sync):
    """Return a client that has not connected, or a node that has not started."""
    if IS_NODE:
        return api.Node(join=[os.environ["SEED"]], bind="tcp://127.0.0.1:0", preset="wan")
    return api.Client(os.environ["SEED"], timeout=100)


def started():
    made = make()
    if IS_NODE:
        made.start()
    return made


def send(sender, turn):
    """Publish without a flush, so that the program's stop must deliver the rest."""
    for number in range(EVENTS):
        sender.publish("numbers", [turn, number])
