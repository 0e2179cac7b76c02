"""An engine: a client that streams a language model's answers. It finishes them before it stops."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator

import torch
import transformers
from messages import Question, Token

import fdn

NAME = sys.argv[1]
MODEL = os.environ.get("MODEL", "HuggingFaceTB/SmolLM2-135M-Instruct")  # a name on Hugging Face, or a folder

torch.set_num_threads(1)  # each answer computes on a thread of its own
transformers.logging.disable_progress_bar()
tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32).requires_grad_(False)
app = fdn.App("engine")


def text_of(ids: list[int]) -> str:
    return tokenizer.decode(ids).rstrip("\ufffd")  # a character may span several tokens


@app.service("answer", concurrency=4)
async def answer(question: Question) -> AsyncIterator[Token]:
    chat = [{"role": "user", "content": question.text}]
    ids = question.begun
    unread = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"] + ids
    cache = None
    try:
        while len(ids) < question.tokens_max:
            output = await asyncio.to_thread(model, torch.tensor([unread]), past_key_values=cache, logits_to_keep=1)
            cache = output.past_key_values
            unread = [int(output.logits[0, -1].argmax())]
            if unread == [tokenizer.eos_token_id]:
                break
            yield Token(unread[0], text_of(ids + unread)[len(text_of(ids)) :], NAME)
            ids += unread
    except asyncio.CancelledError, GeneratorExit:
        print(f"cancels an answer after {len(ids)} tokens")
        raise


async def serve() -> signal.Signals:
    signals: asyncio.Queue[signal.Signals] = asyncio.Queue()
    client = fdn.Client("tcp://127.0.0.1:7400", name=NAME, app=app)
    await client.connect(wait="1m")
    async with client:
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, signals.put_nowait, number)
        print(f"serves {MODEL}")
        received = await signals.get()
        print("finishes its answers")
        await client.drain()  # new questions go to the other engine
    return received


if asyncio.run(serve()) == signal.SIGTERM:
    signal.raise_signal(signal.SIGTERM)  # its supervisor starts the new code
