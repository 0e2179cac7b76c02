"""A stepped clock and a slow disk for one real process, through a small library that every node preloads."""

import mmap
import struct
import subprocess
import sys
from pathlib import Path
from typing import Final

__all__ = ("Hardware",)

_FAULT: Final = struct.Struct("3q")  # the process id, the clock's seconds ahead, and the microseconds of a sync
_SOURCE: Final = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

enum { PID, AHEAD_S, SYNC_US };
static const volatile long long *fault;
static pid_t me;

__attribute__((constructor)) static void map_fault(void) {
    const char *path = getenv("SOAK_FAULT_FILE");
    int file = path ? open(path, O_RDONLY) : -1;
    if (file < 0) return;
    void *mapped = mmap(NULL, 3 * sizeof(long long), PROT_READ, MAP_SHARED, file, 0);
    close(file);
    me = getpid();
    if (mapped != MAP_FAILED) fault = mapped;
}

static long long mine(int field) { return fault && fault[PID] == me ? fault[field] : 0; }

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*next)(clockid_t, struct timespec *);
    if (!next) next = dlsym(RTLD_NEXT, "clock_gettime");
    int status = next(clock, time);
    if (!status && clock == CLOCK_REALTIME) time->tv_sec += mine(AHEAD_S);
    return status;
}

static int late(const char *name, int file) {
    if (mine(SYNC_US)) usleep(mine(SYNC_US));
    int (*next)(int) = dlsym(RTLD_NEXT, name);
    return next(file);
}

int fsync(int file) { return late("fsync", file); }
int fdatasync(int file) { return late("fdatasync", file); }
"""


class Hardware:
    """Builds the library in a folder. That needs Linux and a C compiler.

    Attributes:
        environment: The variables that make a process load the library; empty if it could not be built.
    """

    def __init__(self, folder: Path) -> None:
        library, fault_file = folder / "hardware.so", folder / "hardware.fault"
        fault_file.write_bytes(bytes(_FAULT.size))
        with fault_file.open("r+b") as file:
            self._fault = mmap.mmap(file.fileno(), _FAULT.size)
        self.environment: dict[str, str] = {}
        try:
            command = ["cc", "-shared", "-fPIC", "-O2", "-o", str(library), "-x", "c", "-", "-ldl"]
            subprocess.run(command, input=_SOURCE, text=True, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"soak: no clock steps and no disk is slow, because cc has failed: {error}", file=sys.stderr)
        else:
            self.environment = {"LD_PRELOAD": str(library), "SOAK_FAULT_FILE": str(fault_file)}

    def harm(self, pid: int, *, ahead_s: int = 0, sync_s: float = 0.0) -> None:
        """Give one process a wrong clock or a slow disk. That ends the former fault."""
        _FAULT.pack_into(self._fault, 0, pid, ahead_s, round(sync_s * 1e6))

    def mend(self) -> None:
        """End the fault."""
        self.harm(0)
