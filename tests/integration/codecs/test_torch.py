"""Real torch: its tensors, and the example that serves a language model. torch has a folder of its own."""

import fcntl
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from tests.docs.examples import Example
from tests.docs.snippets import ROOT
from tools.testing import components

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1500)]

TOKENS = 60
DOWNLOAD = """
from huggingface_hub import snapshot_download
wanted = ["config.json", "generation_config.json", "token*.json", "model.safetensors"]
print(snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=wanted))
"""


@pytest.fixture(scope="module")
def python_path():
    with Path(__file__).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another worker may be installing it
        if reason := components.ensure_library("torch", ROOT):
            pytest.skip(reason)
    return f"{ROOT}:{ROOT / components.TORCH}"


def python(python_path, *arguments):
    # The hub's client overflows at a timeout of more than 24 days.
    environment = os.environ | {"PYTHONPATH": python_path, "HF_HUB_ETAG_TIMEOUT": "300"}
    return subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, timeout=900)


def test_tensors(python_path):
    done = python(
        python_path, "-m", "pytest", "-qn0", "--show-capture=no", str(Path(__file__).with_name("with_torch.py"))
    )
    assert done.returncode == 0, done.stdout + done.stderr


def answer(example):
    """Yield the tokens of an answer. Closing the generator closes its connection."""
    query = {"text": "Tell a long story about a lighthouse.", "tokens_max": TOKENS}
    with httpx.stream("GET", f"{example.url}/answer", params=query, timeout=600, trust_env=False) as response:
        yield from map(json.loads, response.raise_for_status().iter_lines())


def test_the_language_model_answers_through_a_deployment_and_a_kill(python_path, tmp_path):
    if (download := python(python_path, "-c", DOWNLOAD)).returncode:
        pytest.skip(f"the model cannot be downloaded: {download.stderr[-200:]}")
    with Example("language", tmp_path, PYTHONPATH=python_path, MODEL=download.stdout.strip()) as example:
        example.expect(r"web \| serves")
        assert "engine1 | serves" not in example.printed()
        whole = [token["text"] for token in answer(example)]  # it waits for an engine
        assert len(whole) == TOKENS
        assert "lighthouse" in "".join(whole)

        abandoned = answer(example)
        engine = next(abandoned)["engine"]
        abandoned.close()
        assert int(example.expect(rf"{engine} \| cancels an answer after (\d+)")[1]) < TOKENS - 1

        # Both engines stop at once, one within an answer. The next question waits for their successors.
        while len({(first := next(running := answer(example)))["engine"], engine}) == 1:
            running.close()
        for name in ("engine1", "engine2"):
            example.send_signal(name, signal.SIGTERM)
        rest = [*running]
        assert [token["text"] for token in (first, *rest)] == whole
        assert {token["engine"] for token in rest} == {first["engine"]}
        assert [token["text"] for token in answer(example)] == whole
        example.skip()
        while example.printed().count("| serves /") < 4:
            example.expect(r"engine\d \| serves")

        running = answer(example)
        first = next(running)
        example.kill(first["engine"])
        tokens = [first, *running]
        assert len(tokens) == TOKENS
        assert tokens[-1]["engine"] != first["engine"]
        assert [token["text"] for token in tokens][:20] == whole[:20]  # a resumption may round differently
        example.expect(rf"{first['engine']} \| serves")
