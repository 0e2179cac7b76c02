"""The services of `python3 -m tools soak traces`. Each handler returns its subtree of spans, as the ground truth.

`front` calls `left` and `right` at the same time. `left` calls `stock` and then `price`. `right` calls `tax`.
"""

import asyncio
from collections.abc import Sequence

import fdn

CALLS = {
    "front": [["left", "right"]],
    "left": [["stock"], ["price"]],
    "right": [["tax"]],
    "stock": [],
    "price": [],
    "tax": [],
}

app = fdn.App()


def _serve(name: str, stages: Sequence[Sequence[str]]) -> None:
    @app.service(name)
    async def handle(delays: dict[str, float], node: fdn.Node, context: fdn.Context) -> list[list[str]]:
        await asyncio.sleep(delays.get(name, 0.001))
        spans = [[context.trace_id, context.span_id, ""]]
        for stage in stages:
            answers = await asyncio.gather(*(node.call(each, delays, retry=fdn.Retry(3)) for each in stage))
            spans += [[trace, span, parent or context.span_id] for answer in answers for trace, span, parent in answer]
        return spans


for _name, _stages in CALLS.items():
    _serve(_name, _stages)
