"""The web front: it streams an engine's tokens as JSON lines. It needs neither torch nor the model."""

import contextlib
from collections.abc import AsyncIterator
from typing import Annotated

from fastapi import FastAPI, Query
from messages import Question, Token

import fdn

client = fdn.Client("tcp://127.0.0.1:7400")


@contextlib.asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    await client.connect(wait="1m")
    async with client:
        print("serves http://127.0.0.1:7420")
        yield


api = FastAPI(lifespan=lifespan)


@api.get("/answer")
async def answer(
    text: Annotated[str, Query(max_length=2000)], tokens_max: Annotated[int, Query(le=1000)] = 100
) -> AsyncIterator[Token]:
    question = Question(text, tokens_max, begun=[])
    for resumptions_left in (2, 1, 0):
        tokens = client.stream("answer", question, returns=Token, wait="5m", retry=2, first_timeout="2m", timeout=30)
        try:
            async with tokens:  # a closed connection ends this block, which cancels the engine's generator
                async for token in tokens:
                    question.begun.append(token.id)
                    yield token
            return
        except fdn.Unreachable:  # the engine has died, and another one goes on behind the last token
            if not resumptions_left:
                raise
