"""A feature is a folder and its entries in the list of parts: without both, the manual's first service still runs."""

import ast
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BUILT_ON = {"config": ("tuning", "healing"), "tasks": ("workflows",)}
DECORATORS = {"tasks": "task", "workflows": "workflow", "actors": "actor", "models": "model"}
PROGRAM = """
import asyncio, contextlib, fdn, hello
from fdn.cli.root import COMMANDS, run
from fdn.services.dashboard.feed_registry import browser_files

async def double(number: int) -> int:
    return 2 * number

if hasattr(fdn.App, "task"):
    hello.app.task(double)

async def main():
    async with fdn.Node(hello.app, bind="tcp://127.0.0.1:0", data_dir="data") as first:
        if hasattr(fdn.App, "task"):
            assert await (await first.submit(double, 4)).result() == 8
        async with fdn.Node(bind="tcp://127.0.0.1:0", join=[first.endpoint]) as second:
            with contextlib.suppress(fdn.BadRequest):
                await second.call("hello.greet", ["too", "many"])
            print(await second.call("hello.greet", "Ada"))
            async with fdn.Client(first.endpoint) as client:
                print(await client.call("hello.greet", "Bob"))
                await client.publish("greeted", "Bob")
            for command in ("members", "top --once" if "problems" in COMMANDS else "info"):  # top reads the problems
                assert await asyncio.to_thread(run, [*command.split(), "--join", first.endpoint]) == 0

asyncio.run(main())
assert b"partModules" in browser_files()["parts.js"]
for module, _ in COMMANDS.values():
    __import__(module)
print(*(name for name in ("task", "workflow", "actor", "model") if hasattr(fdn.App, name)))
print(fdn.__file__)
"""


def without_entries(source, feature):
    lines = source.splitlines(keepends=True)
    for node in ast.walk(ast.parse(source)):
        is_entry = isinstance(node, ast.Call) and ast.unparse(node.func) == "PartOf"
        if is_entry and node.args[1].value.startswith(f"fdn.services.{feature}."):
            lines[node.lineno - 1 : node.end_lineno] = [""] * (node.end_lineno - node.lineno + 1)
    return "".join(lines)


@pytest.mark.long(keep_one_in=8)
@pytest.mark.slow
@pytest.mark.parametrize("feature", ["streams", "config", "alerts", "traces", *DECORATORS])
def test_the_first_service_runs_without(feature, tmp_path):
    shutil.copytree(ROOT / "fdn", tmp_path / "fdn")
    parts = tmp_path / "fdn/parts.py"
    for removed in (feature, *BUILT_ON.get(feature, ())):
        shutil.rmtree(tmp_path / "fdn/services" / removed)
        parts.write_text(without_entries(parts.read_text(), removed))
        assert f"fdn.services.{removed}" not in parts.read_text()
    page = (ROOT / "docs/first-service.md").read_text()
    [service] = re.findall(r"<!-- file: hello.py -->\n```python\n(.*?)```", page, re.DOTALL)
    (tmp_path / "hello.py").write_text(service)
    environment = os.environ | {"XDG_CONFIG_HOME": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
    assert re.match(r"hello Ada, from .*\nhello Bob, from ", done.stdout)
    kept = " ".join(name for part, name in DECORATORS.items() if part not in (feature, *BUILT_ON.get(feature, ())))
    assert done.stdout.endswith(f"\n{kept}\n{tmp_path}/fdn/__init__.py\n")
