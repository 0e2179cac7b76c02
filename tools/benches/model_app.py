"""The app of `bench model`: all-MiniLM-L6-v2 as a model, and as the plain services that it is compared with.

All declarations of a process share one onnxruntime session with one thread.
"""

import functools
import os
import time
from pathlib import Path
from typing import Any, Final

import numpy as np
import onnxruntime
import tokenizers

import fdn

__all__ = ("FILES", "REPOSITORY", "SLOWDOWN", "Embed", "app")

REPOSITORY: Final = "Xenova/all-MiniLM-L6-v2"
FILES: Final = ["onnx/model.onnx", "tokenizer.json"]
SLOWDOWN: Final = 10
_PLACE: Final = os.environ.get("BENCH_PLACE", "1")  # the third node is the slow one
_WEIGHTS: Final[dict[str, Any]] = {"weights": f"hf:{REPOSITORY}", "files": FILES}
_loaded: list["Embed"] = []

app = fdn.App("bench-model")


@functools.cache
def _open(weights: Path) -> tuple[Any, Any]:
    tokenizer = tokenizers.Tokenizer.from_file(str(weights / "tokenizer.json"))
    tokenizer.padding = None
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return tokenizer.compile(), onnxruntime.InferenceSession(weights / "onnx/model.onnx", options)


@app.model("embed", **_WEIGHTS, batch_tokens=4096, replicas=3)
class Embed:
    """Mean-pooled and normalised sentence vectors."""

    def load(self, weights: Path) -> None:
        self.tokenizer, self.session = _open(weights)
        _loaded.append(self)

    def size(self, text: str) -> int:
        return len(self.tokenizer.encode(text).ids)

    def run(self, texts: list[str]) -> Any:
        rows = [self.tokenizer.encode(text).ids for text in texts]
        ids, mask = np.zeros((2, len(rows), max(map(len, rows))), np.int64)
        for index, row in enumerate(rows):
            ids[index, : len(row)], mask[index, : len(row)] = row, 1
        [states] = self.session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids})
        vectors = (states * mask[:, :, None].astype(np.float32)).sum(axis=1)
        return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


@app.service("plain", threads=1, concurrency=1)
def plain(texts: list[str]) -> Any:
    """Run the texts of one call as one batch."""
    return _loaded[0].run(texts)


@app.model("uneven", replicas=3)
@app.model(f"only-{_PLACE}", replicas=1)  # the caller takes these in turns, so round robin gets the same batching
class Uneven:
    """The model, `SLOWDOWN` times slower on the third node."""

    def size(self, text: str) -> int:
        return _loaded[0].size(text)

    def run(self, texts: list[str]) -> Any:
        began = time.perf_counter()
        vectors = _loaded[0].run(texts)
        if _PLACE == "3":
            time.sleep((SLOWDOWN - 1) * (time.perf_counter() - began))
        return vectors
