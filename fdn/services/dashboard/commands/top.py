"""`fdn top`: the dashboard's overview in a terminal."""

import contextlib
import os
import select
import shutil
import signal
import sys
import termios
import threading
import time
import tty
from collections.abc import Callable, Iterator
from typing import Any, Final

import click

from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options, duration
from fdn.cli.output import Output, Printer
from fdn.cli.watch_loop import retry_read
from fdn.errors import Error
from fdn.services.dashboard.commands.top_screen import BLOCKS, draw, fit

__all__ = ("command",)

_REQUEST: Final = "fdn.dashboard.overview"
_INTERVAL_S: Final = 1.0
_HELP: Final = "q quit  1 changes  2 services  3 nodes  4 needs  0 all  j k scroll  p pause"
_ENTER: Final = "\x1b[?1049h\x1b[?25l\x1b[?7l"  # the alternate screen, without cursor and line wrap
_LEAVE: Final = "\x1b[?7h\x1b[?25h\x1b[?1049l"
# up, down, page up and page down, each with the keys that it stands for
_ARROWS: Final = {"\x1b[A": "k", "\x1b[B": "j", "\x1b[5~": "k" * 10, "\x1b[6~": "j" * 10}


@examples("fdn top", "fdn top services --last 1h", "fdn top --once --json")
@click.command("top")
@cluster_options
@click.option("--once", is_flag=True, help="Print the overview once, and exit.")
@click.option("--last", type=duration, metavar="DURATION", default="15m", show_default=True, help="The time axis.")
@click.argument("block", type=click.Choice(BLOCKS), required=False)
@click.pass_obj
def command(invocation: Invocation, /, block: str | None, once: bool, last: float) -> None:
    """Show the cluster's state, changes, services and nodes, live.

    Press q to quit. Outside a terminal, the overview is printed once. --json prints one line a second, unless --once.
    """
    is_terminal = sys.stdout.isatty() and sys.stdin.isatty() and invocation.env.get("TERM") != "dumb"
    once = once or not (is_terminal or invocation.is_json)
    with connected(invocation, reconnect=not once) as client:
        # the first request waits for fresh figures, but less long than the command's timeout
        overview = send_request(client, _REQUEST, {"last": last, "wait_s": min(3600, invocation.timeout_s * 0.7)})

        def fetch() -> Any:
            return send_request(client, _REQUEST, {"last": last})

        if once and invocation.is_json:
            invocation.emit(overview)
        elif once:
            lines = draw(
                overview, shutil.get_terminal_size((200, 0)).columns, None, block or "", ascii_only=_is_ascii()
            )
            click.echo("\n".join(lines), color=invocation.printer.color)
        elif invocation.is_json:
            _print_lines(overview, fetch)
        else:
            _Screen(overview, block or "", invocation.printer.color).run(fetch)


def _print_lines(first: Any, fetch: Callable[[], Any]) -> None:
    printer = Printer(Output.NDJSON)
    printer.emit(first)
    while True:
        time.sleep(_INTERVAL_S)
        printer.emit(retry_read(fetch))


class _Screen:
    """The interactive full-screen view. A thread fetches the overview, so keys work while the cluster is slow."""

    def __init__(self, overview: Any, only: str, color: bool) -> None:
        self._overview = overview
        self._color = color
        # the only block that is shown; empty for all
        self._only = only
        # the footer's text while fetching fails
        self._problem = ""
        # the lines that are scrolled off the top
        self._offset = 0
        self._is_paused = False
        # the inputs of the last drawing, so that an unchanged screen is not drawn again
        self._drawn: object = None
        self._ended = threading.Event()

    def run(self, fetch: Callable[[], Any]) -> None:
        threading.Thread(target=self._follow, args=(fetch,), name="fdn-top", daemon=True).start()
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: self._ended.set())
        while not self._ended.is_set():
            with _full_screen() as suspended:
                self._drawn = None
                while not self._ended.is_set() and not suspended:
                    self._draw()
                    if select.select([sys.stdin], [], [], 0.1)[0]:
                        # the end of input quits
                        self._press(os.read(sys.stdin.fileno(), 256).decode("latin-1") or "q")
            # the terminal is restored now, so stop the process; the loop goes on after `fg`
            if suspended:
                signal.raise_signal(signal.SIGTSTP)

    def _follow(self, fetch: Callable[[], Any]) -> None:
        while not self._ended.wait(_INTERVAL_S):
            try:
                if not self._is_paused:
                    self._overview, self._problem = fetch(), ""
            except Error as error:
                self._problem = f"OUT OF DATE, trying again: {error.message}"

    def _press(self, keys: str) -> None:
        for sequence, meant in _ARROWS.items():
            keys = keys.replace(sequence, meant)
        # Escape alone acts as "0". An unknown escape sequence is dropped, with all that follows it. "\x04" is Ctrl-D.
        for key in "0" if keys == "\x1b" else keys.partition("\x1b")[0].lower():
            if key in "q\x04":
                self._ended.set()
            elif key in "p ":
                self._is_paused = not self._is_paused
            elif key in "01234":
                self._only, self._offset = ("", *BLOCKS)[int(key)], 0
            elif key in "jk":
                self._offset = max(0, self._offset + (1 if key == "j" else -1))

    def _draw(self) -> None:
        size = os.get_terminal_size()
        width, height = size.columns or 80, (size.lines or 24) - 1
        footer = ("PAUSED; p resumes", "warn") if self._is_paused else (self._problem, "bad")
        state = self._overview, size, self._only, self._offset, footer
        if state == self._drawn:
            return
        self._drawn = state
        lines = draw(
            state[0], width, None if self._only or self._offset else height, self._only, ascii_only=_is_ascii()
        )
        self._offset = min(self._offset, max(0, len(lines) - height))
        lines = [
            *(lines[self._offset :] + [""] * height)[:height],
            fit([footer if footer[0] else (_HELP, "bold")], width),
        ]
        # move the cursor to the top left, and erase each line before writing it
        _write("\x1b[H" + "\n".join(f"\x1b[K{line if self._color else click.unstyle(line)}" for line in lines))


@contextlib.contextmanager
def _full_screen() -> Iterator[list[int]]:
    """Switch to the alternate screen and unbuffered input. The yielded list gets an item on Ctrl-Z."""
    suspended: list[int] = []
    modes = termios.tcgetattr(sys.stdin)
    former = signal.signal(signal.SIGTSTP, lambda number, _: suspended.append(number))
    try:
        tty.setcbreak(sys.stdin, termios.TCSANOW)
        _write(_ENTER)
        yield suspended
    finally:
        signal.signal(signal.SIGTSTP, former)
        with contextlib.suppress(OSError, termios.error):  # the terminal is gone
            termios.tcsetattr(sys.stdin, termios.TCSANOW, modes)
            _write(_LEAVE)


def _write(text: str) -> None:
    sys.stdout.write(text)
    sys.stdout.flush()


def _is_ascii() -> bool:
    return "utf" not in (sys.stdout.encoding or "").lower()
