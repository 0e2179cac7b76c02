"""A device with a thermometer. Its node also stores the locks, and the stream of all readings."""

import fdn

app = fdn.App("oven")
app.stream("readings", ["readings.*"], keep="1h")
oven = {"degrees": 20.0, "target": 20.0, "token": 0, "number": 0}


@app.service("heat")
def heat(target: float, token: int) -> None:
    if token < oven["token"]:
        raise fdn.Conflict("a later holder of the lock has used the oven")
    oven.update(target=target, token=token)


@app.every("250ms")
async def measure(node: fdn.Node) -> None:
    oven["degrees"] += (oven["target"] - oven["degrees"]) / 5
    oven["number"] += 1
    await node.publish("readings.temperature", (oven["number"], oven["degrees"]))
