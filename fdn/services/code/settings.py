"""The `code` section of the settings."""

from dataclasses import dataclass

from fdn.settings.fields import Seconds, duration, within

__all__ = ("CodeSettings",)


@dataclass(frozen=True)
class CodeSettings:
    """`code`: the index of the source that the nodes run."""

    KEY = "code"

    # Further source to index, whether or not the node imports it: folders, files, installed packages, or `stdlib`.
    include: tuple[str, ...] = ()
    # Number of modules that one node offers to the index. Each answer names a node that has more.
    modules_max: int = within(10_000, 1, 100_000)
    # Number of definitions and calls in one node's answer to a search.
    matches_max: int = within(20_000, 1, 100_000)
    # Time that a node may take to parse and search its share of the modules.
    search_timeout_s: Seconds = duration(60.0, 0.1, 600.0)
