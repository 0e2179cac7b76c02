"""fdn works while other threads import modules."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

HALF_IMPORTED = """
import asyncio, importlib.machinery, sys, threading
import fdn, fdn.testing

NAMES = "numpy pydantic django.db django.apps asgiref.sync freezegun.api prometheus_client".split()
begun = threading.Semaphore(0)

class EndlessImport:
    def find_spec(self, name, *_):
        return importlib.machinery.ModuleSpec(name, self) if name in NAMES else None
    def create_module(self, spec):
        return None
    def exec_module(self, module):
        begun.release()
        threading.Event().wait()

sys.meta_path.insert(0, EndlessImport())
sys.modules["freezegun"] = package = type(sys)("freezegun")
package.__path__ = []
for name in NAMES:
    threading.Thread(target=__import__, args=[name], daemon=True).start()
    begun.acquire()

app = fdn.App()

@app.service("count")
def count(items: list[str]) -> int:
    return len(items)

@app.task
async def echo(items: list[str]) -> list[str]:
    return items

items = ["an item of the order"] * 100
with fdn.sync.Node(app, data_dir=":temp:") as node, fdn.sync.Client(node.endpoint, timeout=60) as client:
    assert client.call("count", items) == node.call("count", items, timeout=60) == 100
    assert echo.delay(items).get(timeout=60) == items
"""

LAZY_NAMES = """
import concurrent.futures, operator, sys, time
import fdn

class SlowDisk:
    def find_spec(self, name, *_):
        time.sleep(0.001)  # lets the other threads run

sys.meta_path.insert(0, SlowDisk())
with concurrent.futures.ThreadPoolExecutor(8) as threads:
    list(threads.map(lambda name: operator.attrgetter(name)(fdn), sys.argv[1:]))
"""


def test_a_half_imported_module_counts_as_absent():
    subprocess.run([sys.executable, "-c", HALF_IMPORTED], check=True, timeout=150)


@pytest.mark.parametrize("names", ["Settings Policy", "Put KeyChange types.Guard", "Client sync.Node testing.Cluster"])
def test_several_threads_may_touch_lazy_names_at_once(names):
    subprocess.run([sys.executable, "-c", LAZY_NAMES, *names.split()], check=True, timeout=150)
