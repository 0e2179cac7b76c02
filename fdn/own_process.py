"""Tunes a process that only runs a node. The code lies in `fdn.hosting.process_tuning`."""

from fdn.hosting.process_tuning import settle_process

__all__ = ("settle_process",)
