"""Holds one shard of the data, and computes its gradient for the weights that it is sent."""

import contextlib
import sys
import time

import numpy

import fdn.sync

shard = int(sys.argv[1])
true_weights = numpy.random.default_rng(0).normal(size=500)
inputs = numpy.random.default_rng(shard).normal(size=(1000, 500))
targets = inputs @ true_weights


def gradient(weights: numpy.ndarray) -> tuple[float, numpy.ndarray]:
    time.sleep(0.05)  # stands for a larger model
    errors = inputs @ weights - targets
    return float(errors @ errors / len(errors)), 2 * inputs.T @ errors / len(errors)


client = fdn.sync.Client("tcp://127.0.0.1:7400")
with contextlib.suppress(KeyboardInterrupt), contextlib.closing(client):
    client.connect(wait="1m")
    client.serve("gradient", gradient)
    print(f"has loaded shard {shard}")
    while True:
        client.barrier("epoch", 4, party=f"worker-{shard}").wait(timeout="7d")
