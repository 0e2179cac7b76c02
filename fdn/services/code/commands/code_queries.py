"""Shared steps of the `fdn code` commands: send a query, and print why its reply may be incomplete."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, TypeVar

from msgspec.structs import replace

from fdn.cli.connection import send_request
from fdn.cli.output import note, printable
from fdn.services.code.api import SEARCH_TIMEOUT_S
from fdn.services.code.requests import CodeAnswer, CodeQuery
from fdn.values.text import first_names

if TYPE_CHECKING:
    from fdn.sync import Client

__all__ = ("gaps_of", "note_gaps", "query_code", "some_names")

_Row = TypeVar("_Row")
_NAMES_SHOWN: Final = 6


def query_code(client: "Client", query: CodeQuery[CodeAnswer[_Row]]) -> CodeAnswer[_Row]:
    """Send a query. `--timeout` limits the wait for each member; the whole query may take longer, because it parses."""
    wait_s = min(float(client.timeout), 600.0)
    return send_request(client, replace(query, wait_s=wait_s), timeout=max(SEARCH_TIMEOUT_S, 4 * wait_s))


def gaps_of(reply: CodeAnswer[_Row]) -> list[str]:
    """Return a sentence for each reason why a reply may be incomplete."""
    return [*(f"no answer from {name} ({why})" for name, why in reply.missing.items()), *reply.warnings]


def note_gaps(reply: CodeAnswer[_Row]) -> None:
    """Print why a reply may be incomplete."""
    for line in gaps_of(reply):
        note(printable(f"note: {line}"))


def some_names(names: Sequence[str]) -> str:
    """Join the first names, and count the others."""
    return first_names(names, _NAMES_SHOWN) or "-"
