"""Input from files and standard input, with size limits."""

import contextlib
import sys
from collections.abc import Iterator
from typing import IO, Final

import click

from fdn.errors import ConfigError
from fdn.values.text_files import decode, text_lines
from fdn.values.units import format_size

__all__ = ("PAYLOAD_BYTES_MAX", "lines_of", "opened", "read_all", "read_stdin", "spooled", "text_of")

PAYLOAD_BYTES_MAX: Final = 2 * 1024**3  # the highest value of `tasks.value_bytes_max`
_MEMORY_BYTES_MAX: Final = 64 * 1024**2  # more than any key, queue item, register or setting holds
_CHUNK_BYTES: Final = 1024**2


def opened(source: str, hint: str) -> contextlib.AbstractContextManager[IO[bytes]]:
    """Open a file, or standard input for `-`. `hint` names the parameter in an error."""
    try:
        return contextlib.nullcontext(sys.stdin.buffer) if source == "-" else open(source, "rb")
    except OSError as error:
        raise click.BadParameter(f"{source} cannot be read: {error.strerror or error}", param_hint=hint) from None


@contextlib.contextmanager
def spooled(stream: IO[bytes], name: str, bytes_max: int) -> Iterator[IO[bytes]]:
    """Yield a seekable copy of a stream. A large copy spills to disk, so that endless input cannot fill memory.

    Raises:
        click.UsageError: The stream cannot be read, or has more than `bytes_max` bytes.
    """
    import tempfile

    with tempfile.SpooledTemporaryFile(_MEMORY_BYTES_MAX) as copy:
        try:
            while chunk := stream.read(_CHUNK_BYTES):
                if copy.tell() + len(chunk) > bytes_max:
                    raise click.UsageError(f"{name} has more than {format_size(bytes_max)}; pass less at once")
                copy.write(chunk)
                if len(chunk) < _CHUNK_BYTES and stream.isatty():  # another read would wait for a second Ctrl-D
                    break
            copy.seek(0)
        except OSError as error:
            raise click.UsageError(f"{name} cannot be read, or copied to $TMPDIR: {error.strerror or error}") from None
        yield copy


def read_all(stream: IO[bytes], name: str, bytes_max: int = PAYLOAD_BYTES_MAX) -> bytes:
    """Return the content of a stream. Raises the errors of `spooled`."""
    with spooled(stream, name, bytes_max) as copy:
        return copy.read()


def read_stdin() -> bytes:
    """Return standard input as the value of a key, a queue item, a register or a setting."""
    return read_all(sys.stdin.buffer, "standard input", _MEMORY_BYTES_MAX)


def text_of(content: bytes, name: str) -> str:
    """Return a whole text. Raise `click.UsageError` if it is not UTF-8."""
    try:
        return decode(content, name)
    except ConfigError as error:
        raise click.UsageError(error.message) from None


def lines_of(stream: IO[bytes], name: str, length_max: int = _MEMORY_BYTES_MAX) -> Iterator[tuple[int, str]]:
    """Yield the number and text of each line as soon as it is read, without its line end.

    Raises:
        click.UsageError: A line is not UTF-8 text, or exceeds `length_max`.
    """
    try:
        for number, line in enumerate(text_lines(stream, name, length_max=length_max + 2), 1):
            if len(line := line.removesuffix("\n")) > length_max:
                raise click.UsageError(f"line {number} of {name} is longer than {format_size(length_max)}")
            yield number, line
    except ConfigError as error:
        raise click.UsageError(error.message) from None
