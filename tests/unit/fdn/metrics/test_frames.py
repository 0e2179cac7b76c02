import re
import subprocess
import sys
from pathlib import Path

import fdn

SCRIPT = """
import asyncio, gc, threading, time
from fdn.runtime.diagnostics.folded_stacks import folded_stacks
from fdn.runtime.diagnostics.inspection import thread_stacks

def descend(depth):
    descend(depth - 1) if depth else time.sleep(0.0002)

def churn():
    while True:
        thread = threading.Thread(target=descend, args=(30,))
        thread.start()
        thread.join()

loop = asyncio.new_event_loop()
threading.Thread(target=churn, daemon=True).start()
main = threading.get_ident()
gc.callbacks.append(lambda *_: threading.get_ident() == main and time.sleep(0.0002))  # as a finalizer may
for threshold in range(5, 65):
    gc.set_threshold(threshold, 10**6)
    time.sleep(0.001)
    assert folded_stacks(loop, 10) and thread_stacks()
assert gc.isenabled()
gc.disable()
assert thread_stacks() and not gc.isenabled()
"""


def test_reading_the_stacks_of_ending_threads_survives_garbage_collections():
    subprocess.run([sys.executable, "-c", SCRIPT], check=True, timeout=120)


def test_every_reader_survives_running_coroutines_and_names_their_code():
    script = Path(__file__).with_name("frames_stress.py")
    done = subprocess.run([sys.executable, "-X", "faulthandler", script], capture_output=True, timeout=120)
    assert done.returncode == 0, done.stderr.decode()[-2000:]


def test_only_one_module_reads_await_chains_and_the_frames_of_all_threads():
    unsafe = re.compile(r"""[."](cr_await|gi_yieldfrom|ag_await|_current_frames)\b""")
    package = Path(fdn.__file__).parent
    readers = [it for it in package.rglob("*.py") if unsafe.search(it.read_text("utf-8"))]
    assert readers == [package / "metrics/thread_frames.py"]
