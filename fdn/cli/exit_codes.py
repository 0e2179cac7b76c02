"""The exit statuses of commands, and their error reports on standard error."""

import enum
import json
import sys

import click

from fdn.errors import Error, RemoteError, exit_status, to_wire
from fdn.values.text import indented

__all__ = ("ExitCode", "report")


class ExitCode(enum.IntEnum):
    """The exit statuses of all commands. An `fdn.Error` exits with its class's `.code`, which is one of these."""

    OK = 0  # the command succeeded
    FAILED = 1
    USAGE = 2
    UNREACHABLE = 3
    NOT_FOUND = 4
    DEADLINE = 5
    NO_QUORUM = 6
    DENIED = 7
    CONFLICT = 8
    DEGRADED = 9  # a check such as `doctor`, `rtt` or `reachability` ran, and found a problem
    TARGET_MISSED = 10  # `bench` or `up --demo` ran, and missed a target figure
    INTERRUPTED = 130  # Ctrl-C ended the command before it was done


def report(error: Error | click.ClickException, as_json: bool) -> int:
    """Print an error on standard error, as text or as one JSON object, and return the exit status."""
    if isinstance(error, Error):
        kind, message, hint, retryable = error.wire_code, error.message, error.hint, error.retryable
        status = exit_status(error)
        if isinstance(error, RemoteError) and error.remote_type:
            message = f"{error.remote_type}: {message}"
        notes = getattr(error, "__notes__", [])
    else:
        kind, message, hint, retryable, status = "usage", error.format_message(), "", False, int(error.exit_code)
        notes = []
        context = error.ctx if isinstance(error, click.UsageError) else None
        if context is not None and not as_json and message == context.get_help():
            # For a group without a subcommand, print its help as it is, not as an error.
            sys.stderr.write(f"{message}\n")
            return status
        if context is not None:
            hint = f"{context.get_usage()}; see {context.command_path} --help"
    if as_json:
        body = {"code": kind, "exit": status, "message": message, "hint": hint, "retryable": retryable, "notes": notes}
        if isinstance(error, Error) and (details := to_wire(error).get("details")):
            body["details"] = details
        sys.stderr.write(json.dumps({"error": body}) + "\n")
        return status
    # A message may quote a peer's data, which must not reach the terminal as control characters.
    lines = [f"error: {message}"] + ([f"hint: {hint}"] if hint else []) + list(notes)
    sys.stderr.write("".join(f"{indented(line)}\n" for line in lines))
    return status
