"""Reads how much memory, disk space and how many descriptors this process uses, and their limits."""

import contextlib
import os

from fdn.services.metrics.process import process_readings

__all__ = ("read_resources",)


def read_resources(data_dir: str, memory_bytes_max: int) -> dict[str, tuple[float, float, str]]:
    """Return the usage, the limit and the device of each resource that can be read. This call blocks."""
    read = {name: it for name, each in process_readings("").items() if isinstance(it := each.series[()], int | float)}
    found = {}
    if rss := read.get("fdn_process_rss_bytes"):
        # the memory that this process could reach; 2**60 stands for no known limit
        of_host = rss + read.get("fdn_host_memory_available_bytes", 2**60)
        of_container = read.get("fdn_container_memory_limit_bytes", of_host)
        found["memory"] = rss, (limit := min(of_host, of_container, memory_bytes_max or of_host)), ""
        # report the container instead if it is nearer to its limit than the process
        if (shared := read.get("fdn_container_memory_working_bytes", 0)) / of_container > rss / limit:
            found["memory"] = shared, of_container, f"{os.uname().nodename}:container:{of_container}"
    if descriptors_max := read.get("fdn_process_max_fds"):
        if "fdn_process_open_fds" in read:
            found["descriptors"] = read["fdn_process_open_fds"], descriptors_max, ""
        # counting the open descriptors needs a free one
        elif _has_no_descriptor_left():
            found["descriptors"] = descriptors_max, descriptors_max, ""
    with contextlib.suppress(OSError):
        disk = os.statvfs(data_dir)
        used = (disk.f_blocks - disk.f_bfree) * disk.f_frsize
        if size := used + disk.f_bavail * disk.f_frsize:
            found["disk"] = used, size, f"{os.uname().nodename}:{os.stat(data_dir).st_dev}"
    return found


def _has_no_descriptor_left() -> bool:
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return True
    return False
