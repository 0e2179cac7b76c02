"""Keeps the digits of a JSON number that a float would round, where the handler takes a `Decimal`."""

import decimal
import math
from typing import Any

from fdn.cli.output import note
from fdn.errors import Error
from fdn.values.json_numbers import WrittenNumber, read_number

__all__ = ("note_rounded", "preserve_decimals", "read_float")


def read_float(text: str) -> float:
    """The `parse_float` for JSON on the command line. Only a number that a float would round keeps its text."""
    number = float(text)
    return number if math.isinf(number) or decimal.Decimal(text) == decimal.Decimal(repr(number)) else read_number(text)


def preserve_decimals(client: Any, target: str, payload: Any) -> Any:
    """Return the payload with high-precision numbers as text, wherever the handler's signature has a `Decimal`.

    The signature is fetched only if the payload has a number that a float would round. A note warns if such a number
    remains.
    """
    if not _rounded(payload):
        return payload
    from fdn.cli.cluster_queries import request_cluster_typed
    from fdn.services.gateway.bodies import input_of, with_decimals
    from fdn.services.schema.requests import DescribeCluster

    try:
        document = request_cluster_typed(client, DescribeCluster()).document
    except Error:
        pass  # without a signature, the note below warns of the rounding
    else:
        signature = (document["streams"] | document["services"]).get(target.partition("@")[0], {})
        payload = with_decimals(payload, input_of(signature, payload), document["$defs"])
    note_rounded(payload)
    return payload


def note_rounded(payload: Any) -> None:
    """Print a note about the first number in a payload that a float will round."""
    for number in _rounded(payload)[:1]:
        note(f"note: {number} is sent as the number {float(number)!r}; write it in quotes to send text")


def _rounded(value: Any) -> list[WrittenNumber]:
    """Return all numbers in a nested value that a float would round."""
    if isinstance(value, dict | list):
        return [it for each in (value.values() if isinstance(value, dict) else value) for it in _rounded(each)]
    return [value] if isinstance(value, WrittenNumber) else []
