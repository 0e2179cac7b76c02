"""Process-wide tuning for a node in a process that fdn owns: `fdn node run`, `App.run` and the benchmarks.

It tunes the GIL's switch interval, the limit of open files, the garbage collector and glibc's malloc. These settings
affect the whole process, so the library does not change them in a user's own program. Such a program may call
`settle_process` once: after all imports, and before the node starts.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import resource
import sys
import threading
import time
from typing import Final

from fdn.values.collector_pause import collector_paused

__all__ = ("START_MODULES", "SWITCH_INTERVAL_S", "settle_process", "trim_heaps")

# With their imports, these are the modules that every node loads during its start.
START_MODULES: Final = (
    "fdn.assembly.kernel",
    "fdn.assembly.receiver_reports",
    "fdn.events.receiver_counts",
    "fdn.registry.announcer",
    "fdn.registry.balancing.load_balancer",
    "fdn.registry.registry_handlers",
    "fdn.registry.system.diagnostics",
    "fdn.registry.system.introspection",
    "fdn.transports.zmq.transport",
    "fdn.warnings.problems",
    "fdn.workers.loop_state",
)

# How long a thread may hold the GIL while another waits for it. The control plane releases the GIL several times in
# each round trip. While a user's thread computes, it waits this long each time to get the GIL back. A round trip then
# takes 2.0 ms at 1 ms, 1.1 ms at 0.2 ms, and 0.8 ms at 0.05 ms. The cost: two threads that compute all the time lose a
# few percent.
SWITCH_INTERVAL_S: Final = 0.0002

# The free memory that malloc keeps. By default it returns the buffers of large messages to the system at once, so the
# next message pays a page fault every 4 KiB. Keeping this much up to doubles the receive throughput.
_KEPT_BYTES: Final = 64 * 1024 * 1024
# Larger allocations use mmap and are returned at once, or a few of them would fragment the heap. No frame between nodes
# is larger than about 1 MiB.
_MMAP_THRESHOLD_BYTES: Final = 4 * 1024 * 1024
_M_TRIM_THRESHOLD: Final = -1  # of glibc's malloc.h
_M_MMAP_THRESHOLD: Final = -3

# Each thread's heap keeps up to `_KEPT_BYTES`, and a burst fills one heap after another. So a thread trims them.
_TRIM_INTERVAL_S: Final = 30.0  # the interval between two trims
# processor seconds per second; a busier process would need the trimmed memory again at once
_IDLE_CPU_S_MAX: Final = 0.5
_IDLE_WAIT_S_MAX: Final = 30  # the longest wait for an idle second: a long flood would otherwise fill all heaps
_KEPT_WHILE_TRIMMING_BYTES: Final = 1024 * 1024
_TRIM_WINDOW_S: Final = 0.2
_TRIM_THREAD_NAME: Final = "fdn-memory"

# The wanted limit of open files. Most systems allow 1024 by default, which unidentified connections alone could use up.
_OPEN_FILES_MAX: Final = 65_536


def settle_process() -> None:
    """Tune this process for a node. Idempotent.

    Shorten the GIL's switch interval, so that the control plane runs on time. Raise the limit of open files, and freeze
    the existing objects for the garbage collector. With glibc, keep freed memory for large messages.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # some systems allow less than their hard limit
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    # A full collection scans every object and blocks all threads: 27 ms with fdn's imports alone, and 1 ms once they
    # are frozen. The objects that exist now live until the exit anyway.
    gc.collect()
    with collector_paused():
        for name in START_MODULES:
            importlib.import_module(name)
        gc.freeze()
    atexit.register(gc.unfreeze)  # the app's globals may hold a file that only their collection flushes
    if sys.platform == "linux":
        mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # other C libraries have none, or one that does nothing
        if mallopt is not None:
            mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
            mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)
            if all(thread.name != _TRIM_THREAD_NAME for thread in threading.enumerate()):
                threading.Thread(target=_trim_heaps_periodically, name=_TRIM_THREAD_NAME, daemon=True).start()


def trim_heaps() -> None:
    """Return the free memory of all threads' heaps to the system. It blocks briefly, and needs `settle_process`."""
    malloc = ctypes.CDLL(None)
    # Only a thread itself can trim the top of its heap, at its next `free`. So lower the threshold for a moment.
    malloc.mallopt(_M_TRIM_THRESHOLD, _KEPT_WHILE_TRIMMING_BYTES)
    malloc.malloc_trim(0)
    time.sleep(_TRIM_WINDOW_S)
    malloc.mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)


def _trim_heaps_periodically() -> None:
    while True:
        time.sleep(_TRIM_INTERVAL_S)
        for _ in range(_IDLE_WAIT_S_MAX):
            if _is_idle():
                break
        trim_heaps()


def _is_idle() -> bool:
    """Sleep for a second, and return whether the process has used less CPU time than `_IDLE_CPU_S_MAX`."""
    used_s = time.process_time()
    time.sleep(1)
    return time.process_time() - used_s < _IDLE_CPU_S_MAX
