"""Sends from two children of `multiprocessing`, which close nothing. The parent has made the client."""

import multiprocessing
import sys

import sender

client = None if sender.IS_NODE else sender.make()


def work(turn):
    sender.send(client or sender.started(), turn)


if __name__ == "__main__":
    for each in ("first", "second"):
        child = multiprocessing.get_context(sys.argv[1]).Process(target=work, args=[each])
        child.start()
        child.join()
        assert child.exitcode == 0
