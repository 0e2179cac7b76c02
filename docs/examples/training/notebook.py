"""Trains a linear model on three workers. Run the cells in an editor or in Jupyter, or run the file as a script."""

# %% Connect
import numpy

import fdn.sync

client = fdn.sync.Client("tcp://127.0.0.1:7400", timeout=30)
client.connect(wait="1m")
weights = numpy.zeros(500)
losses = []


# %% One step: broadcast the weights, and gather the gradients
def step(weights: numpy.ndarray, rate: float) -> tuple[numpy.ndarray, float, int]:
    replies = client.call_all("gradient", weights)
    results = [reply for reply in replies.values() if not isinstance(reply, fdn.Error)]  # a dying worker is an error
    shard_losses, gradients = zip(*results, strict=True)
    return weights - rate * numpy.mean(gradients, axis=0), numpy.mean(shard_losses), len(results)


# %% Train. Interrupt this cell, change the rate, and run it again: it goes on from the present weights.
try:
    while True:
        client.barrier("epoch", 4, party="notebook").wait(timeout="1h")  # every shard is present
        for _ in range(40):
            weights, loss, workers = step(weights, rate=0.001)
            losses.append(loss)
            if len(losses) % 10 == 0:
                print(f"step {len(losses):4}  workers {workers}  loss {loss:8.3f}  {'█' * int(loss / 12)}")
except KeyboardInterrupt:
    print(f"interrupted after {len(losses)} steps")

# %% Disconnect
client.close()
