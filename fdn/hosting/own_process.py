"""Process-wide tuning for a node in a process that fdn owns: `fdn node run`, `App.run` and the benchmarks.

These are settings of the whole process, so the library leaves them alone in programs of others. Those may call
`settle_process` themselves: once, when everything is imported, and before the node starts.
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

__all__ = ("SWITCH_INTERVAL_S", "give_back", "settle_process")

# How long a thread may hold the GIL while another waits for it. The control plane gives it away several times in each
# round trip, and while a user's thread computes it gets it back so much later. A round trip then takes 2.0 ms at 1 ms,
# 1.1 ms at 0.2 ms, and 0.8 ms at 0.05 ms; two threads that compute all the time lose a few percent by it.
SWITCH_INTERVAL_S: Final = 0.0002

# Large messages are received into memory of malloc, which gives it back to the system as soon as they are done with,
# and then pays a page fault every 4 KiB for the next. With so much kept, up to twice as many octets a second come in.
_KEPT_BYTES: Final = 64 * 1024 * 1024
# No frame between nodes is larger than a MiB or so. What is goes back at once, or a few of them would tear large holes.
_MAPPED_FROM_BYTES: Final = 4 * 1024 * 1024
_M_TRIM_THRESHOLD: Final = -1  # of glibc's malloc.h
_M_MMAP_THRESHOLD: Final = -3

# Each thread has a heap of its own that keeps so much, and a burst, or a flood, fills one after the other.
_GIVES_BACK_S: Final = 30.0  # between two times
_CALM_S: Final = 0.5  # of processor time in a second: a process that uses more would need its memory again at once
_PATIENCE_S: Final = 30  # then also without such a second: a long flood would else fill all heaps
_SPARED_BYTES: Final = 1024 * 1024
_MOMENT_S: Final = 0.2
_MEMORY: Final = "fdn-memory"

# A batch of requests makes more objects than the default before Python 3.13, so each batch caused futile collections.
_YOUNG_OBJECTS_DEFAULT: Final = 700
_YOUNG_OBJECTS: Final = 2000  # the default of Python 3.13

# Most systems allow 1024 by default. Unidentified connections alone could take that many.
_FILES: Final = 65_536


def settle_process() -> None:
    """Give the control plane its turns in time, keep memory for large messages (with glibc), and have as many open
    files as the system allows. Idempotent.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _FILES if hard == resource.RLIM_INFINITY else min(hard, _FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # some allow less than they say
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    # A full collection looks at every object, and no other thread runs meanwhile: 27 ms with what fdn alone has
    # imported, 1 ms without. What is there now stays anyway.
    importlib.import_module("fdn.kernel")  # most of what a node would import at its start
    gc.collect()
    gc.freeze()
    if gc.get_threshold()[0] == _YOUNG_OBJECTS_DEFAULT:  # a program's own choice stays
        gc.set_threshold(_YOUNG_OBJECTS)
    atexit.register(gc.unfreeze)  # the globals of the app may hold a file, which only their collection flushes
    if sys.platform == "linux":
        mallopt = getattr(ctypes.CDLL(None), "mallopt", None)  # other C libraries have none, or one that does nothing
        if mallopt is not None:
            mallopt(_M_MMAP_THRESHOLD, _MAPPED_FROM_BYTES)
            mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)
            if all(thread.name != _MEMORY for thread in threading.enumerate()):
                threading.Thread(target=_give_back_now_and_then, name=_MEMORY, daemon=True).start()


def give_back() -> None:
    """Let the system have what malloc keeps, of all threads. Takes a moment; for a process that was settled."""
    malloc = ctypes.CDLL(None)
    # What lies at the end of another thread's heap only that thread gives back, with the next thing that it releases.
    malloc.mallopt(_M_TRIM_THRESHOLD, _SPARED_BYTES)
    malloc.malloc_trim(0)
    time.sleep(_MOMENT_S)
    malloc.mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)


def _give_back_now_and_then() -> None:
    while True:
        time.sleep(_GIVES_BACK_S)
        for _ in range(_PATIENCE_S):
            if _is_calm():
                break
        give_back()


def _is_calm() -> bool:
    used_s = time.process_time()
    time.sleep(1)
    return time.process_time() - used_s < _CALM_S
