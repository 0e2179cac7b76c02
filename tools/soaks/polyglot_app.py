"""The workflow of `soak polyglot`. TypeScript workers run two of its steps, and Go workers the third."""

import fdn
from tools.soaks.streams_app import record

__all__ = ("STEPS", "app", "order")

STEPS = ("price", "charge", "label")
app = fdn.App("orders")


@app.workflow
async def order(flow: fdn.Flow, number: int) -> dict[str, str]:
    """Return each step's token. Every replay records the tokens that it sees."""
    tokens = {}
    for step in STEPS:
        tokens[f"{step}/{number}"] = token = await flow.child(step, number=number)
        record("results", f"{step}/{number} {token}")
    return tokens
