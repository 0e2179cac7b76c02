"""The demonstration's progress display: a bar on a terminal, and otherwise an occasional line."""

import dataclasses
from collections.abc import Mapping
from typing import Final, TextIO

__all__ = ("ProgressBar",)

_BAR_WIDTH: Final = 28
_REDRAW_S: Final = 0.1
_STEPS: Final = 5  # the total number of lines if the stream is not a terminal


@dataclasses.dataclass(slots=True)
class ProgressBar:
    """Shows the progress of the indexing on one stream.

    Attributes:
        stream: Usually standard error.
        total: The number of files.
        bar: Whether the stream is a terminal that can redraw a line.
        started: When the work began, on the clock of `update`.
    """

    stream: TextIO
    total: int
    bar: bool
    started: float
    _drawn_at: float = -1.0
    _steps: int = 0
    _width: int = 0

    def update(self, done: int, by_node: Mapping[str, int], now: float) -> None:
        """Show that `done` files are finished, unless the last output is too recent."""
        if self.bar:
            if now - self._drawn_at < _REDRAW_S and done < self.total:
                return
            self._drawn_at = now
            cells = _BAR_WIDTH * done // max(self.total, 1)
            self._redraw(f"[{'#' * cells}{'.' * (_BAR_WIDTH - cells)}] {self._text(done, by_node, now)}")
        elif done * _STEPS // max(self.total, 1) > self._steps:
            self._steps = done * _STEPS // max(self.total, 1)
            self.stream.write(self._text(done, by_node, now) + "\n")
            self.stream.flush()

    def clear(self) -> None:
        """Erase the bar, so that a line of text can be printed in its place."""
        if self._width:
            self._redraw("")
            self.stream.write("\r")
            self.stream.flush()

    def _redraw(self, text: str) -> None:
        self.stream.write("\r" + text.ljust(self._width))
        self.stream.flush()
        self._width = len(text)

    def _text(self, done: int, by_node: Mapping[str, int], now: float) -> str:
        rate = done / max(now - self.started, 1e-6)
        shares = "  ".join(f"{name} {count}" for name, count in sorted(by_node.items()))
        return f"{done}/{self.total} files  {rate:.0f}/s  {shares}"
