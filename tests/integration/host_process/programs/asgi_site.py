"""For uvicorn: the lifespan holds the client or the node."""

import contextlib
import os

import fastapi
import sender

import fdn


@contextlib.asynccontextmanager
async def lifespan(app):
    async with sender.make(fdn) as app.state.own:
        yield


app = fastapi.FastAPI(lifespan=lifespan)


@app.get("/")
async def send(request: fastapi.Request):
    for number in range(sender.EVENTS) if request.url.query else ():
        await app.state.own.publish("numbers", [request.url.query, number])
    return os.getpid()
