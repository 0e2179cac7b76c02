"""The workflow of `soak polyglot`. TypeScript workers run both of its steps."""

import fdn
from tools.soaks.streams_app import record

__all__ = ("app", "order")

app = fdn.App("orders")


@app.workflow
async def order(flow: fdn.Flow, number: int) -> dict[str, str]:
    """Return each step's token. Every replay records the tokens that it sees."""
    tokens = {}
    for step in ("price", "charge"):
        tokens[f"{step}/{number}"] = token = await flow.child(step, number=number)
        record("results", f"{step}/{number} {token}")
    return tokens
