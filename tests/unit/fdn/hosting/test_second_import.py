"""`App.run` names the handlers that a second import of the main module has taken."""

import subprocess
import sys

import pytest

MAIN = """
import fdn, fdn.hosting.node_main
fdn.hosting.node_main.run_node = lambda node: 0
app = fdn.App("shop")

@app.task
def job(): ...

@app.every("1s")
def tock(): ...

from . import tasks
if __name__ == "__main__":
    app.run()
"""


@pytest.mark.parametrize("declaration", ["", "@app.every('1s')\ndef tick(): ..."], ids=["import", "timer"])
def test_a_handler_on_the_second_copy_of_an_app_is_named(tmp_path, declaration):
    (tmp_path / "pk").mkdir()
    (tmp_path / "pk" / "__init__.py").touch()
    (tmp_path / "pk" / "app.py").write_text(MAIN)
    (tmp_path / "pk" / "tasks.py").write_text(f"from .app import app\n{declaration}")
    done = subprocess.run([sys.executable, "-m", "pk.app"], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert ("fdn run pk.app:app" in done.stderr) == ("tick" in done.stderr) == bool(declaration)
    assert "tock" not in done.stderr
