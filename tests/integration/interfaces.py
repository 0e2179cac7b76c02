"""Keeps tests that change this machine's network interfaces apart from tests that such a change would break."""

import contextlib
import fcntl
from pathlib import Path


@contextlib.contextmanager
def own_interfaces():
    """Hold a lock across test processes. Chromium aborts its requests, on loopback too, when an interface changes."""
    with Path(__file__).open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
