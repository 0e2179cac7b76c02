"""`fdn version`: prints the versions of fdn and of its libraries."""

import importlib
import platform
from importlib import metadata

import click

import fdn
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options
from fdn.transports.wire.handshake import PROTOCOL_VERSIONS

__all__ = ("command", "versions")


def versions() -> dict[str, object]:
    """Return the versions that help to diagnose an incompatibility between two nodes."""
    return {
        "fdn": fdn.__version__,
        "protocol": list(PROTOCOL_VERSIONS),
        "python": platform.python_version(),
        "implementation": platform.python_implementation(),
        "pyzmq": _installed("pyzmq"),
        "libzmq": _libzmq(),
        "msgspec": _installed("msgspec"),
        "platform": platform.platform(),
    }


def _installed(distribution: str) -> str | None:
    try:
        return metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return None


def _libzmq() -> str | None:
    # Imported by name: a libzmq that cannot be loaded is reported as None, and does not fail the command.
    try:
        return str(importlib.import_module("zmq").zmq_version())
    except ImportError:
        return None


@examples("fdn version", "fdn version --json")
@click.command("version")
@output_options
@click.pass_obj
def command(invocation: Invocation) -> None:
    """Show the versions of fdn and of what it runs on."""
    invocation.emit(versions())
