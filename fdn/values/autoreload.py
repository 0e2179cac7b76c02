"""Follows IPython's `%autoreload`, which changes functions and classes in place, and may import nothing.

Whatever fdn has derived from such a function or class is then outdated: a signature, a decoder, the source for workers.
`fdn.values.imported_modules.after_autoreload` imports this module, and only in a process that has IPython.
"""

import logging
import sys
import weakref
from collections.abc import Callable, Collection
from typing import Any

__all__ = ("follow",)

_log = logging.getLogger("fdn")
# by the id of an owner, which need not be hashable
_followers: dict[int, tuple["weakref.ref[Any]", Callable[[Any, Collection[str]], object]]] = {}


class _ShellWatch:
    """Compares the reloader's file times before and after each cell of one shell."""

    def __init__(self, shell: Any) -> None:
        self.shell = shell
        self._times = self._loaded_times()
        shell.events.register("pre_run_cell", self._refresh)
        shell.events.register("post_run_cell", self._after_cell)

    def _loaded_times(self) -> dict[str, float]:
        """Return the modification time of each module's loaded file. A module whose reload has failed has none."""
        reloader = getattr(self.shell.magics_manager.registry.get("AutoreloadMagics"), "_reloader", None)
        failed = set(getattr(reloader, "failed", {}).values())
        return {name: at for name, at in getattr(reloader, "modules_mtimes", {}).items() if at not in failed}

    def _refresh(self, _: object = None) -> None:
        times = self._loaded_times()
        reloaded = [name for name, at in times.items() if self._times.get(name, at) != at]
        self._times |= times
        for reference, refresh in list(_followers.values()) if reloaded else ():
            try:
                if (owner := reference()) is not None:
                    refresh(owner, reloaded)
            except Exception as error:
                _log.warning("fdn cannot follow the reload of %s: %s; restart the node", ", ".join(reloaded), error)

    def _after_cell(self, _: object = None) -> None:
        self._refresh()
        # `_refresh` must run after the reloader, which this cell may have loaded
        self.shell.events.unregister("pre_run_cell", self._refresh)
        self.shell.events.register("pre_run_cell", self._refresh)


_watch: _ShellWatch | None = None


def follow(owner: object, refresh: Callable[[Any, Collection[str]], object]) -> None:
    """Call `refresh` with `owner` and the names of the modules after each reload, while `owner` lives."""
    global _watch
    if (shell := getattr(sys.modules["IPython"], "get_ipython", lambda: None)()) is None:
        return
    if _watch is None or _watch.shell is not shell:
        _watch = _ShellWatch(shell)
    if (key := id(owner)) not in _followers:
        forget = _followers.pop
        _followers[key] = weakref.ref(owner, lambda _: forget(key, None)), refresh
