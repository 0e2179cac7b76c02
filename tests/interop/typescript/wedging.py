"""An app that blocks its node's event loop on request."""

import time

import fdn

app = fdn.App("wedging")


@app.service("wedge")
async def wedge(seconds: int) -> None:
    time.sleep(seconds)  # noqa: ASYNC251
