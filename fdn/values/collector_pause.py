"""Pauses the garbage collector while a process that fdn owns imports its modules. The library never does.

An import creates many objects and almost no garbage. The collector would scan each of those objects three times,
once in each generation, which costs about a tenth of a node's start.
"""

import contextlib
import gc
import sys
from collections.abc import Iterator

__all__ = ("collector_paused",)


@contextlib.contextmanager
def collector_paused() -> Iterator[None]:
    """Suspend automatic collections for a short block that imports modules.

    The pause sets the first threshold to 0, and leaves `gc.enable` and `gc.disable` to the program. If another thread
    or task sets a threshold during the block, that threshold stays. Blocks may nest, and overlap between threads.
    """
    threshold = gc.get_threshold()[0]
    if not threshold or not gc.isenabled():
        yield
        return
    modules_before = len(sys.modules)
    gc.set_threshold(0)
    try:
        yield
    finally:
        if len(sys.modules) > modules_before:
            _promote_young_objects()
        if gc.get_threshold()[0] == 0:
            gc.set_threshold(threshold)


def _promote_young_objects() -> None:
    """Move all objects to the oldest generation without a scan. Otherwise the next collection would scan them all."""
    if gc.get_freeze_count() == 0:  # `unfreeze` would also release the objects that the program has frozen
        gc.freeze()
        gc.unfreeze()
