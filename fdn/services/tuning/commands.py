"""`fdn tune`: shows, stops and resumes self-tuning."""

from typing import Final, Literal

import click

from fdn.cli.cluster_queries import echo, format_clock
from fdn.cli.connection import connected, send_request
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options, operator_name
from fdn.cli.output import Column
from fdn.services.tuning.requests import GetTuning, SwitchTuning
from fdn.system_requests.typed import plain

__all__ = ("command",)

_SETTINGS: Final = (Column("setting"), Column("value"), Column("default"), Column("low"), Column("high"))
_LOADS: Final = (
    Column("name", "LOAD"),
    Column("gain", show=lambda gain: f"{gain:+.0%}" if gain else "none"),
    Column("values", show=lambda values: " ".join(f"{key}={it}" for key, it in values.items()) or "defaults"),
)
_ATTEMPTS: Final = (
    Column("at", "TIME", show=lambda at: format_clock(at)[:-4]),
    Column("load"),
    Column("setting"),
    Column("before"),
    Column("tried"),
    Column("kept"),
    Column("evidence"),
)


@examples("fdn tune status", "fdn tune history", "fdn tune off")
@click.group("tune")
def command() -> None:
    """Show, stop and resume the self-tuning of fdn's limits."""


@examples("fdn tune status", "fdn tune status --json")
@command.command("status")
@cluster_options
@click.pass_obj
def status(invocation: Invocation, /) -> None:
    """Show what self-tuning does now, the tuned values, and the gain for each kind of load."""
    with connected(invocation) as client:
        found = plain(send_request(client, GetTuning()))
    if invocation.printer.is_json:
        invocation.emit(found)
        return
    echo(found["summary"] + (f" Node {found['decider']} decides." if found["decider"] else ""), "")
    invocation.emit(found["settings"], *_SETTINGS)
    if found["loads"]:
        echo("")
        invocation.emit(found["loads"], *_LOADS)


@examples("fdn tune history")
@command.command("history")
@cluster_options
@click.pass_obj
def history(invocation: Invocation, /) -> None:
    """List the values that self-tuning has tried, each with its measurement."""
    with connected(invocation) as client:
        loads = plain(send_request(client, GetTuning()))["loads"]
    rows = [{"load": load["name"], **attempt} for load in loads for attempt in load["attempts"]]
    invocation.emit(sorted(rows, key=lambda row: row["at"]), *_ATTEMPTS)


def _add_switch_command(to: Literal["on", "off", "reset"], text: str) -> None:
    """Register the subcommand `fdn tune on`, `off` or `reset`, with `text` as its help."""

    @examples(f"fdn tune {to}")
    @command.command(to, help=text)
    @cluster_options
    @click.pass_obj
    def switch(invocation: Invocation, /) -> None:
        with connected(invocation) as client:
            found = plain(send_request(client, SwitchTuning(to, operator_name())))
        invocation.emit(found) if invocation.printer.is_json else echo(found["summary"])


_add_switch_command("on", "Resume self-tuning on the nodes that have the setting tuning.enabled.")
_add_switch_command("off", "Stop self-tuning, and return to the defaults. The known loads are kept.")
_add_switch_command("reset", "Forget all loads, and start again from the defaults.")
