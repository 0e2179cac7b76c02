"""The workers' app: the handlers of `fdn soak`, an actor, and a section of live configuration."""

import asyncio
import os
from pathlib import Path
from typing import Final

import fdn
from fdn.soak.app import SoakHandlers
from fdn.soak.promise_ledger import PromiseLedger
from fdn.soak.traffic import RATES
from tools.soaks.everything import census

__all__ = ("LEDGER", "PREFIX", "SLOW", "Endurance", "Tally", "app")

PREFIX: Final = "endurance"
LEDGER: Final = PromiseLedger(Path())
SLOW: Final = ".slow"  # while NODE.slow exists, that node's calls are slow
_SLOW_S: Final = 0.25
_KEEP: Final = "5m"  # short, so that the stores stop growing during the warm-up


class Endurance(fdn.Config):
    """The section that the traffic changes."""

    step: int = 0


async def _echo(number: int, node: fdn.Node) -> int:
    if os.path.exists(node.name + SLOW):  # noqa: ASYNC240  # one stat of a local folder
        await asyncio.sleep(_SLOW_S)
    node.config(Endurance)  # declares the section before the first release
    return number


app = SoakHandlers(PREFIX, LEDGER, RATES, _KEEP).app(_echo)
app.service("census")(census.take)
app.stream(PREFIX, [f"{PREFIX}.>"], keep=_KEEP, dedup_window="2m")


@app.service("step")
async def _step(node: fdn.Node) -> int:
    return node.config(Endurance).now.step


@app.actor("tally", idle="20s")
class Tally:
    """A saved number."""

    state: int

    async def add(self) -> int:
        """Add 1, and return the new value."""
        self.state += 1
        return self.state
