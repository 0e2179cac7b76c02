"""Input from files and standard input, with size limits and the text encodings of Windows and spreadsheets."""

import contextlib
import io
import itertools
import json
import re
import sys
from collections.abc import Callable, Iterator
from typing import IO, Any, Final

import click

from fdn.cli.output import note
from fdn.values.units import format_size

__all__ = ("PAYLOAD_BYTES_MAX", "lines_of", "opened", "read_all", "read_stdin", "spooled", "text_of")

PAYLOAD_BYTES_MAX: Final = 2 * 1024**3  # the highest value of `tasks.value_bytes_max`
_MEMORY_BYTES_MAX: Final = 64 * 1024**2  # more than any key, queue item, register or setting holds
_CHUNK_BYTES: Final = 1024**2
_APPENDED_ASCII: Final = re.compile(rb"[\t\r\n -~]*[ -~]{2}\r?\n")  # ASCII lines that `>>` appended to a UTF-16 file
_UNDECODED: Final = re.compile("[\ud800-\udfff]")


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
    """Return a whole text by the rules of `lines_of`."""
    return "\n".join(line for _, line in lines_of(io.BytesIO(content), name, len(content)))


def lines_of(
    stream: IO[bytes], name: str, length_max: int = _MEMORY_BYTES_MAX, on_note: Callable[[str], None] = note
) -> Iterator[tuple[int, str]]:
    """Yield the number and text of each line as soon as it is read, without byte order marks and line ends.

    The text may be UTF-8, UTF-16 or UTF-32. Other text is read as Windows-1252, and `on_note` is called with a note
    that quotes one line.

    Raises:
        click.UsageError: A line is not text, has another encoding than an earlier line, or exceeds `length_max`.
    """
    buffered: Any = stream if hasattr(stream, "peek") else io.BufferedReader(stream)
    encoding = json.detect_encoding(buffered.peek(4)[:4])
    errors = "surrogateescape" if encoding.startswith("utf-8") else "surrogatepass"
    reader = io.TextIOWrapper(buffered, encoding, errors)
    detected: str = "" if encoding == "utf-8" else encoding  # without a BOM, the first non-ASCII line decides
    try:
        for number in itertools.count(1):
            place = f"line {number} of {name}"
            if not (line := reader.readline(length_max + 2)):
                return
            if encoding.startswith("utf-16") and _APPENDED_ASCII.fullmatch(line.encode("utf-16-le", errors)):
                raise UnicodeError
            if len(line := line.removesuffix("\n")) > length_max:
                raise click.UsageError(f"{place} is longer than {format_size(length_max)}")
            if not detected and not line.isascii():
                detected = "cp1252" if _UNDECODED.search(line) else "utf-8"
                if detected == "cp1252":
                    example = _decode_cp1252(line, place)
                    on_note(f"note: {name} is not UTF-8, and is read as Windows-1252; line {number} is {example!r:.80}")
            if detected == "cp1252" and not line.isascii():
                line = _decode_cp1252(line, place)
            if "\0" in line or _UNDECODED.search(line):
                raise UnicodeError
            yield number, line.lstrip("\ufeff").removesuffix("\x1a")  # `cat` leaves BOMs in mid-file; DOS adds Ctrl-Z
    except UnicodeError:
        raise click.UsageError(f"{place} is not UTF-8 text; save the file as UTF-8") from None
    finally:
        if not reader.closed:  # the caller owns the stream, and a garbage-collected wrapper would close it
            reader.detach()
            if buffered is not stream:
                buffered.detach()


def _decode_cp1252(line: str, place: str) -> str:
    """Re-decode as Windows-1252 a line that was read with `surrogateescape`. Raise `UnicodeError` on failure."""
    if not _UNDECODED.search(line):
        raise click.UsageError(f"{place} is UTF-8, and an earlier line is not; save the whole file as UTF-8")
    return line.encode(errors="surrogateescape").decode("cp1252")
