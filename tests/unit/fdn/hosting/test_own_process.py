import subprocess
import sys
import types

import pytest

from fdn.hosting import process_tuning
from fdn.hosting.process_tuning import SWITCH_INTERVAL_S

# Large messages come in on a thread of libzmq: take and release memory on one, as it does, and count page faults.
FAULTS = """
import resource, sys, threading
from fdn.hosting.process_tuning import settle_process
if sys.argv[1] == "settled":
    settle_process()
def work():
    for number in range(20):
        if number == 10:
            before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        pieces = [b"x" * 1024 * 1024 for _ in range(8)]
        del pieces
    print(resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before, sys.getswitchinterval())
thread = threading.Thread(target=work)
thread.start()
thread.join()
"""


def faults(how: str) -> tuple[int, float]:
    run = subprocess.run([sys.executable, "-c", FAULTS, how], capture_output=True, text=True, check=True, timeout=60)
    count, interval_s = run.stdout.split()
    return int(count), float(interval_s)


@pytest.mark.long
def test_threads_take_turns_sooner_and_memory_is_kept_for_the_next_large_message() -> None:
    (usual, _), (settled, interval_s) = faults("usual"), faults("settled")
    assert interval_s == pytest.approx(SWITCH_INTERVAL_S)
    assert settled < 2048 < usual


def test_as_many_files_may_be_open_as_the_system_allows() -> None:
    code = """
import resource
from fdn.hosting.process_tuning import settle_process
_, most = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (256, min(most, 4096)))
settle_process()
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0] == min(most, 4096))
"""
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert run.stdout == "True\n"


def test_objects_from_startup_are_excluded_from_garbage_collection() -> None:
    code = """
import gc
import fdn.node
from fdn.hosting.process_tuning import settle_process
before = len(gc.get_objects())
settle_process()
print(before, len(gc.get_objects()))
"""
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    before, after = map(int, run.stdout.split())
    assert after < before / 100


def test_retained_memory_of_all_threads_is_released() -> None:
    code = """
import threading, types
from fdn.hosting import process_tuning
def resident():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * 4 // 1024
def work():
    pieces = [b"x" * 1024 * 1024 for _ in range(40)]
    del pieces
    full.set()
    goes_on.wait()
    bytes(100_000)
    went_on.set()
full, goes_on, went_on = threading.Event(), threading.Event(), threading.Event()
process_tuning.settle_process()
before = resident()
threading.Thread(target=work).start()
full.wait()
kept = resident()
process_tuning.time = types.SimpleNamespace(sleep=lambda _: (goes_on.set(), went_on.wait()))
process_tuning.trim_heaps()
print(kept - before, resident() - before)
"""
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    kept, left = map(int, run.stdout.split())
    assert left < 8 < 32 < kept


def test_a_process_that_is_never_calm_gives_back_all_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    class Done(Exception):
        pass

    def give_back() -> None:
        raise Done

    def is_calm() -> bool:
        asked.append(None)
        return False

    asked: list[None] = []
    monkeypatch.setattr(process_tuning, "time", types.SimpleNamespace(sleep=lambda _: None))
    monkeypatch.setattr(process_tuning, "_is_idle", is_calm)
    monkeypatch.setattr(process_tuning, "trim_heaps", give_back)
    with pytest.raises(Done):
        process_tuning._trim_heaps_periodically()
    assert len(asked) == process_tuning._IDLE_WAIT_S_MAX


def test_a_file_of_an_imported_module_is_flushed_at_exit(tmp_path) -> None:
    (tmp_path / "noting.py").write_text("LOG = open('log', 'w')\ndef note(): LOG.write('line')\n")
    code = """
import sys
from noting import note
from fdn.hosting.process_tuning import settle_process
del sys.modules["noting"]
settle_process()
note()
"""
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True, timeout=60)
    assert (tmp_path / "log").read_text() == "line"
