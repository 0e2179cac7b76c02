"""Heats the oven for five seconds, whenever it gets the lock."""

import contextlib
import sys
import time

import fdn.sync

client = fdn.sync.Client("tcp://127.0.0.1:7400")
with contextlib.suppress(KeyboardInterrupt), contextlib.closing(client):
    while True:
        client.connect(wait="1h")
        try:
            with client.lock("oven", ttl=5, timeout="1h") as lock:
                client.call("heat", {"target": float(sys.argv[1]), "token": lock.token})
                print(f"holds the oven, and heats it to {sys.argv[1]} °C")
                time.sleep(5)
        except fdn.Error as error:
            print(error.message)
            time.sleep(1)
