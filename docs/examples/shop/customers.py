"""Orders one lamp after the other. Every third customer cancels, and the lamps must always add up."""

import contextlib
import itertools
import time

from shop import Shelf, order

import fdn.sync

client = fdn.sync.Client("tcp://127.0.0.1:7400", "tcp://127.0.0.1:7404", "tcp://127.0.0.1:7408", timeout=60)
with contextlib.suppress(KeyboardInterrupt), contextlib.closing(client):
    client.connect(wait="1m")
    shelf = client.actor(Shelf, "lamp")
    sold = 0
    for number in itertools.count(1):
        run = client.submit(order, f"customer-{number}", "lamp", 1)
        time.sleep(1)
        if number % 3:
            run.signal("paid")
        else:
            run.cancel()
        try:
            print(run.result())
            sold += 1
        except fdn.Cancelled:
            print(f"customer-{number} has cancelled")
        left = shelf.count()
        print(f"{sold} sold + {left} on the shelf = {sold + left} lamps")
