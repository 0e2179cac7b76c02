"""Payloads and results of the commands that call services or publish: bodies, headers and item streams.

A result is printed as one line of JSON, so a streamed reply is NDJSON, printed item by item as it arrives. Without
`--json`, a terminal gets indented JSON instead.
"""

import json
import os
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import IO, Any, Final, TypeVar

import click

from fdn.cli.arguments import fields_of, is_field
from fdn.cli.completers import complete_targets
from fdn.cli.connection import connected
from fdn.cli.decimals import preserve_decimals, read_float
from fdn.cli.input_files import lines_of, opened, read_all, text_of
from fdn.cli.options import Invocation, stacked
from fdn.cli.output import Output, Printer, jsonable, write_raw
from fdn.errors import Error

__all__ = (
    "call",
    "call_options",
    "header_option",
    "items_of",
    "items_option",
    "key_option",
    "priority_option",
    "read_body",
    "read_payload",
    "write_value",
)

_Command = TypeVar("_Command", bound=Callable[..., Any])
_STDIN: Final = "-"
_LITERALS: Final = ("true", "false", "null", "none", "nan", "infinity")  # never meant as text


def _parse_headers(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> dict[str, str] | None:
    headers = {}
    for value in values:
        name, colon, text = value.partition(":")
        if not (colon and name.strip()):
            raise click.BadParameter(f'"{value}": expected NAME:VALUE')
        headers[name.strip()] = text.strip()
    return headers or None


header_option = click.option(
    "-H",
    "--header",
    "headers",
    multiple=True,
    metavar="NAME:VALUE",
    callback=_parse_headers,
    help="A header that propagates over all hops; may be repeated.",
)
key_option = click.option("--key", help="Partition key: messages with one key reach one instance, in order.")
priority_option = click.option(
    "--priority", type=click.IntRange(-4, 4), default=0, help="From -4 to 4; higher priorities leave the node first."
)
items_option = click.option(
    "--items", metavar="FILE", help="NDJSON: one item a line. A pipe is sent as it is read; - reads standard input."
)


def call_options(command: _Command) -> _Command:
    """Add the arguments TARGET and BODY, and the options for sending the call and printing its result."""
    return stacked(
        command,
        click.option("--all", "to_all", is_flag=True, help="Call every instance, and print each reply or error."),
        click.option("--raw", is_flag=True, help="Print text without quotes, and bytes as they are."),
        click.option("--bytes", "as_bytes", is_flag=True, help="Send BODY as raw bytes, not JSON."),
        click.option("--count", type=click.IntRange(1), default=1, help="Number of sequential calls."),
        items_option,
        click.option("--match", metavar="EXPRESSION", help="Call only matching instances, such as 'gpu & zone=eu'."),
        priority_option,
        key_option,
        header_option,
        click.argument("target", shell_complete=complete_targets),
        click.argument("body", required=False),
        click.argument("fields", nargs=-1, metavar="[NAME=VALUE]..."),
    )


def call(
    invocation: Invocation,
    *,
    target: str,
    body: str | None,
    headers: dict[str, str] | None,
    items: str | None,
    count: int,
    as_bytes: bool,
    raw: bool,
    fields: Sequence[str] = (),
    key: str | None = None,
    priority: int = 0,
    match: str | None = None,
    to_all: bool = False,
) -> None:
    """Call `target` `count` times, and print each item of each reply."""
    if items == body == _STDIN:
        raise click.UsageError("standard input is either BODY or the items, not both")
    if items is not None and count > 1:
        raise click.UsageError("--items is for one call: leave --count out")
    if to_all and (items is not None or key is not None or priority or raw):
        raise click.UsageError("--all cannot be combined with --items, --key, --priority or --raw")
    payload = read_payload(body, fields, as_bytes)
    with connected(invocation) as client:
        # Where the handler takes a `Decimal`, a high-precision number is sent as text.
        payload = ... if body is None and not fields else preserve_decimals(client, target, payload)
        for _ in range(count):
            if to_all:
                results = client.call_all(target, payload, headers=headers, match=match, timeout=invocation.timeout_s)
                _write_results(invocation, results)
                continue
            sent = None if items is None else _ErrorRecordingIterator(items_of(items))
            try:
                # A handler's single reply arrives as a stream of one item, so this serves both kinds.
                with client.stream(
                    target,
                    payload,
                    items=sent,
                    headers=headers,
                    key=key,
                    priority=priority,
                    match=match,
                    timeout=invocation.timeout_s,
                ) as replies:
                    for result in replies:
                        write_value(invocation, result, raw or as_bytes)
            except Error as error:
                if sent is not None and sent.error is not None:
                    raise sent.error from None
                _advise_quotes(error, [body or "", *fields])
                raise


def _write_results(invocation: Invocation, results: dict[str, Any]) -> None:
    """Print one object for each instance. Then raise the first error, so that its kind gives the exit status."""
    errors = {name: it for name, it in results.items() if isinstance(it, Error)}
    for name, result in results.items():
        outcome = (
            {"error": {"code": result.wire_code, "message": result.message}} if name in errors else {"reply": result}
        )
        write_value(invocation, {"instance": name, **outcome})
    for name, error in errors.items():
        error.add_note(f"{len(errors)} of {len(results)} instance(s) failed; this is the error of {name}")
        raise error


def _advise_quotes(error: Error, words: Sequence[str]) -> None:
    """Add a hint on quoting to the error if a field such as zip=12345 has the wrong type for the handler."""
    for name, _, value in (word.partition("=") for word in words if is_field(word)):
        # These are the words of msgspec's validation errors, which end with the field's path.
        if "Expected `str" in error.message and error.message.endswith(f"`$.{name}`"):
            error.hint = f"to send text, write {name}={shlex.quote(json.dumps(value))}"
        elif "got `str`" in error.message and error.message.endswith(f"`$.{name}`") and value[:1].isdigit():
            error.hint = f"to send a number, write {name}:={value}"


class _ErrorRecordingIterator:
    """An iterator that records the usage error that ended its input.

    The client treats that error like any other cause of a failed call. With the record, `call` can raise the original.
    """

    def __init__(self, items: Iterator[Any]) -> None:
        self._items = items
        self.error: click.ClickException | None = None

    def __iter__(self) -> "_ErrorRecordingIterator":
        return self

    def __next__(self) -> Any:
        try:
            return next(self._items)
        except click.ClickException as error:
            self.error = error
            raise


def write_value(invocation: Invocation, value: Any, raw: bool = False) -> None:
    """Print one value of any type on standard output.

    Args:
        invocation: Selects the format. JSON is indented only at a terminal, and without `--json`.
        value: The decoded value.
        raw: Print bytes as they are, and text without quotes but with a final newline.
    """
    if raw and isinstance(value, bytes | str):
        write_raw(value if isinstance(value, bytes) else value + "\n")
    else:
        # NDJSON prints one line for each element of a list. Wrapping the value keeps a list result on one line.
        value = jsonable(value)
        is_indented = not invocation.is_json and sys.stdout.isatty()
        Printer(Output.JSON if is_indented else Output.NDJSON).emit(value if is_indented else [value])


def items_of(source: str) -> Iterator[Any]:
    """Yield each value of an NDJSON file (`-` is standard input). Skip empty lines.

    A file is checked to its end first, so that a bad line sends nothing. A pipe yields each value as it arrives.

    Raises:
        click.UsageError: The file cannot be read, or a line is not JSON.
    """
    name = "standard input" if source == _STDIN else source
    with opened(source, "--items") as stream:
        if stream.seekable() and not stream.isatty():
            start = stream.tell()
            for _ in _items(stream, name):
                pass
            stream.seek(start)
        yield from _items(stream, name)


def _items(stream: IO[bytes], name: str) -> Iterator[Any]:
    for number, line in lines_of(stream, name):
        if line.strip():
            yield _parse_json(line, f"line {number} of {name}", "--items")


def read_payload(body: str | None, fields: Sequence[str], raw: bool) -> Any:
    """Read NAME=VALUE fields, a plain word as text, or else whatever `read_body` reads."""
    if raw and fields:
        raise click.UsageError("--bytes takes one BODY: put it in quotes")
    if body is None or raw:
        return read_body(body, raw)
    if fields or is_field(body):
        return fields_of([body, *fields])
    if body[:1].isalpha() and body.isprintable() and " " not in body and body.lower() not in _LITERALS:
        if os.path.isfile(body):
            raise click.UsageError(f"{body} is a file: write @{body} for its content, or '\"{body}\"' for its name")
        return body
    return read_body(body)


def read_body(body: str | None, raw: bool = False) -> Any:
    """Read the BODY argument of a command.

    Args:
        body: JSON, `@FILE` to read a file, `-` to read standard input, or None for no argument.
        raw: Return the bytes without parsing them.

    Raises:
        click.UsageError: The body cannot be read, or is not JSON.
    """
    if body is None:
        return None
    if body != _STDIN and not body.startswith("@"):
        content = body.encode("utf-8", "surrogateescape")
        return content if raw else _parse_json(content, "BODY", "BODY")
    where = "standard input" if body == _STDIN else body[1:]
    # `@-` means a file named `-`, which `opened` would take for standard input.
    with opened("./-" if body == "@-" else body.removeprefix("@"), "BODY") as stream:
        content = read_all(stream, where)
    if raw:
        return content
    try:
        text = text_of(content, where)
    except click.UsageError as error:
        raise click.BadParameter(f"{error.message}; --bytes sends a BODY as it is", param_hint="BODY") from None
    return _parse_json(text, where, "BODY")


def _parse_json(content: str | bytes, where: str, hint: str) -> Any:
    try:
        return json.loads(content, parse_float=read_float)
    except UnicodeDecodeError:
        raise click.BadParameter(f"{where} is not UTF-8; --bytes sends a BODY as it is", param_hint=hint) from None
    except (ValueError, RecursionError) as error:
        quotes = " (a string needs quotes of its own: '\"text\"')" if where == "BODY" else ""
        raise click.BadParameter(f"{where} is not JSON: {error}{quotes}", param_hint=hint) from None
