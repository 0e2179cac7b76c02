"""Asking one node for an answer about the whole cluster, and printing the parts that such answers share."""

import datetime
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import click

from fdn.cli.output import note, printable

if TYPE_CHECKING:
    from fdn.port import A, Request
    from fdn.sync import Client

__all__ = ("ask_cluster", "ask_members", "clock", "echo", "milliseconds", "note_missing", "print_frames")


def ask_cluster(client: "Client", request: str, *, extra_s: float = 0.0, **fields: Any) -> Any:
    """Send a request that the node passes on. Members get less than half of the timeout, so a silent one is named."""
    timeout_s = min(float(client.timeout), 3600.0)
    payload = {"timeout_s": timeout_s * 0.4, **fields}
    return client.call(request, payload, channel="coordination", timeout=timeout_s + extra_s)


def ask_members(client: "Client", request: "Request[A]") -> "A":
    """Send a typed request that the node passes on, as `ask_cluster` does."""
    return request.read_answer(ask_cluster(client, request.NAME, **request.to_payload()))


def note_missing(answer: Mapping[str, Any], told: set[str] | None = None) -> None:
    """Name the members that did not answer. A command that asks repeatedly passes one `told` set."""
    for name, why in answer["missing"].items():
        if why["reason"] != "left" and name not in (told or ()):
            note(printable(f"note: no answer from {name} ({why['reason']}): {why['detail']}"))
    if told is not None:
        told.clear()
        told.update(answer["missing"])


def echo(*lines: str) -> None:
    """Print lines that hold text from the network."""
    for line in lines:
        click.echo(printable(line))


def print_frames(frames: Iterable[Mapping[str, Any]]) -> None:
    """Print each frame, and its line of source."""
    for frame in frames:
        echo(f"  {frame['function']}  {frame['file']}:{frame['line']}")
        if frame["code"]:
            echo(f"      {frame['code']}")


def clock(at: float) -> str:
    """Format a wall time in local time, with the date unless it is today."""
    moment = datetime.datetime.fromtimestamp(at).astimezone()
    is_today = moment.date() == datetime.datetime.now().astimezone().date()
    return moment.strftime("%H:%M:%S.%f" if is_today else "%Y-%m-%d %H:%M:%S.%f")[:-3]


def milliseconds(value: float) -> str:
    """Format a duration that is given in milliseconds."""
    return f"{value / 1000:.2f} s" if value >= 1000 else f"{value:.1f} ms"
