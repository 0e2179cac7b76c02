"""The app of the node under attack in `tools fuzz`: one handler of each form."""

from collections.abc import AsyncIterator

import fdn

__all__ = ("app",)

app = fdn.App("victim")


@app.service("echo")
def echo(data: object) -> object:
    """Return the payload."""
    return data


@app.service("honest")
async def honest(number: int) -> int:
    """Answer the peer whose latency is measured."""
    return number


@app.service("count")
async def count(n: int) -> AsyncIterator[int]:
    """Answer with a stream."""
    for number in range(min(n, 100)):
        yield number


@app.subscribe("fuzz.>")
async def on_event(event: object) -> None:
    """Take events, and do nothing with them."""
