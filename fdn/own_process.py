"""Tunes a process that only runs a node. It is the public name of `fdn.hosting.process_tuning`."""

from typing import TYPE_CHECKING

from fdn._moved import forward_public

if TYPE_CHECKING:
    from fdn.hosting.process_tuning import settle_process

__all__ = ("settle_process",)

forward_public(__name__)
