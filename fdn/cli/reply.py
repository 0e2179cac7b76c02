"""`fdn reply`: serve a name from the command line, for as long as the command runs."""

import json
import os
import shlex
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Final

import click

from fdn.cli.call_payloads import read_payload
from fdn.cli.connection import connected
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, cluster_options
from fdn.cli.output import Output, Printer, json_text, jsonable, note, printable
from fdn.client.handlers import ClientContext
from fdn.errors import DeadlineExceeded, Error

__all__ = ("ReplyProgram", "command")

_ReplyFunction = Callable[[Any, ClientContext], Any]
# The poll interval of the final wait for the requests in flight.
_INTERVAL_S: Final = 0.01
_RUN_S_MAX: Final = 24 * 3600.0  # a streaming caller's deadline may be a year away, which overflows poll()
_ERROR_SHOWN_MAX: Final = 1000  # characters of a command's standard error that are sent to the caller


@examples(
    "fdn reply greeting '\"hello\"'",
    "fdn reply echo --echo --count 10",
    "fdn reply text.upper --command 'tr a-z A-Z' --concurrency 4",
    "fdn reply host.load --command uptime --json   # each request on standard output",
)
@click.command("reply")
@cluster_options
@click.argument("name")
@click.argument("body", required=False)
@click.option("--echo", is_flag=True, help="Reply with the payload.")
@click.option("--command", "line", metavar="CMD", help="Reply with what CMD prints; it is run for each request.")
@click.option("--count", type=click.IntRange(1), help="Exit after this number of requests.")
@click.option("--concurrency", type=click.IntRange(1, 1024), default=1, show_default=True, help="Requests at once.")
@click.pass_obj
def command(
    invocation: Invocation,
    /,
    name: str,
    body: str | None,
    echo: bool,
    line: str | None,
    count: int | None,
    concurrency: int,
) -> None:
    """Serve NAME (a service.method, or a plain name) until Ctrl-C.

    The node that answers offers NAME to the whole cluster. The reply is BODY (JSON; @FILE and - as for `fdn request`),
    the payload itself, or what a command prints. CMD is run without a shell. It finds the payload as JSON on standard
    input, the name in FDN_TARGET, the caller in FDN_CALLER and each header in FDN_HEADER_NAME. It prints JSON, or
    anything else for text; an exit status other than 0 is an error to the caller. Requests are printed on standard
    output.
    """
    if [body is not None, echo, line is not None].count(True) != 1:
        raise click.UsageError("give a reply: BODY, --echo or --command")
    reply: _ReplyFunction = _echo
    if line is not None:
        reply = ReplyProgram(line).reply
    elif body is not None:
        reply = _constant(read_payload(body, (), raw=False))
    replier = _Replier(invocation, reply, count)
    with (
        connected(invocation, reconnect=True) as client,
        client.serve(name, replier.handle, concurrency=concurrency) as service,
    ):
        note(f"serving {name} at {client.node['name']}")
        replier.wait(service)


def _constant(value: Any) -> _ReplyFunction:
    return lambda payload, context: value


def _echo(payload: Any, context: ClientContext) -> Any:
    return payload


class ReplyProgram:
    """An external program that is run once for each request, and whose output is the reply. Quote as in a shell."""

    def __init__(self, line: str) -> None:
        try:
            self._words = shlex.split(line)
        except ValueError as error:
            raise click.BadParameter(f"{line!r}: {error}", param_hint="--command") from None
        if not self._words:
            raise click.BadParameter("it names no program", param_hint="--command")

    def reply(self, payload: Any, context: ClientContext) -> Any:
        """Run the program, and return its output: parsed if it is JSON, or else as text without the final newline.

        Raises:
            Error: The program cannot be started, or exited with a status other than 0. The message quotes its stderr.
            DeadlineExceeded: The program was still running at the caller's deadline, and was killed.
        """
        program = self._words[0]
        left_s = _RUN_S_MAX
        # 0.0 means that the caller has no deadline.
        if context.deadline_at:
            left_s = min(max(context.deadline_at - time.monotonic(), 0.001), _RUN_S_MAX)
        try:
            done = subprocess.run(
                self._words,
                input=json_text(payload).encode(),
                capture_output=True,
                env=_environment(context),
                timeout=left_s,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise DeadlineExceeded(f"{program} had not ended at the caller's deadline") from None
        except OSError as error:
            raise Error(f"{program} cannot be run: {error.strerror or error}") from None
        if done.returncode:
            stderr = done.stderr.decode("utf-8", "replace").strip()[-_ERROR_SHOWN_MAX:]
            raise Error(f"{program} ended with status {done.returncode}{': ' if stderr else ''}{stderr}")
        try:
            return json.loads(done.stdout)
        except ValueError, RecursionError:
            return done.stdout.decode("utf-8", "replace").removesuffix("\n")


def _environment(context: ClientContext) -> dict[str, str]:
    # Headers reach the program only as environment variables, never through a shell. A variable cannot hold NUL.
    headers = {
        f"FDN_HEADER_{name.upper().replace('-', '_')}": value.replace("\0", "")
        for name, value in context.headers.items()
        if name.replace("-", "_").isidentifier()
    }
    return {**os.environ, **headers, "FDN_TARGET": context.target, "FDN_CALLER": context.caller}


class _Replier:
    """The service handler of `fdn reply`: prints each request, replies, and stops after `count` requests."""

    def __init__(self, invocation: Invocation, reply: _ReplyFunction, count: int | None) -> None:
        self._invocation = invocation
        self._reply = reply
        self._count = count
        self._replied = 0
        self._lock = threading.Lock()
        # Set after `count` requests, when the output is closed, or when the service has ended.
        self._ended = threading.Event()
        # An `Error` has ended the service, and is raised at once. An `OSError` of the output is raised after the
        # requests in flight.
        self._error: Error | OSError | None = None

    def handle(self, payload: Any, context: ClientContext) -> Any:
        """Print one request and return its reply. May be called from any thread."""
        with self._lock:
            try:
                self._print_request(payload, context)
            except OSError as error:  # the output is closed (`| head`): reply to this request, then stop
                self._error = self._error or error
                self._ended.set()
        try:
            return self._reply(payload, context)
        finally:
            with self._lock:
                self._replied += 1
                if self._replied == self._count:
                    self._ended.set()

    def wait(self, service: Any) -> None:
        """Block until `count` requests are handled. Then wait, up to `--timeout`, for the requests in flight.

        Raises:
            Error: The node has ended the service.
            OSError: Standard output cannot be written.
        """
        threading.Thread(target=self._watch, args=(service,), daemon=True).start()
        self._ended.wait()
        if isinstance(self._error, Error):
            raise self._error
        # Withdrawing the service would fail the requests in flight, so let them finish first.
        give_up_at = time.monotonic() + self._invocation.timeout_s
        while service.running and time.monotonic() < give_up_at:
            time.sleep(_INTERVAL_S)
        if self._error is not None:
            raise self._error

    def _watch(self, service: Any) -> None:
        try:
            service.wait()
        except Error as error:
            self._error = error
        self._ended.set()

    def _print_request(self, payload: Any, context: ClientContext) -> None:
        if self._invocation.is_json:
            record = {**context._asdict(), "payload": jsonable(payload)}
            del record["deadline_at"]
            Printer(Output.NDJSON).emit(record)
            return
        sys.stdout.write(printable(f"{context.target}  {json_text(payload)}") + "\n")
        sys.stdout.flush()
