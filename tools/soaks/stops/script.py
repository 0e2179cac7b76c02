"""A script of `soak stops` that publishes one event, and exits unclosed: `script.py SUBJECT NUMBER SIZE NODE`."""

import sys

import fdn.sync

__all__ = ()

if __name__ == "__main__":
    subject, number, size, node = sys.argv[1:]
    client = fdn.sync.Client(node, timeout=20)
    client.publish(subject, {"number": int(number), "data": bytes(int(size))})
