"""Reads paths and text files that people have written, by the rules of `fdn.values.text`."""

import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

from fdn.errors import ConfigError
from fdn.values.text import check_encoding, unquote

__all__ = ("decode", "read_text", "refuse_shared", "text_lines", "user_path")

_BYTES_MAX: Final = 1024 * 1024
_CONVERT: Final = "choose UTF-8 in the program that saves it, or run `iconv -f ENCODING -t UTF-8`"


def user_path(written: str | os.PathLike[str]) -> str:
    """Normalise a path: remove surrounding blanks and quotes, and expand a leading `~` or `$HOME`.

    A path that exists exactly as written is kept, so a node never abandons the data that it has stored there.

    Raises:
        ValueError: The path begins with something that only a shell could resolve. Or it has a comment, stray quotes or
            a control character.
    """
    literal = os.fspath(written)
    if os.path.lexists(literal):
        return literal
    first, slash, rest = unquote(literal).partition("/")
    path = os.path.expanduser(("~" if first in ("$HOME", "${HOME}") else first) + slash + rest)
    if path.startswith(("~", "$")):
        raise ValueError(f"{first} cannot be expanded; write the full path")
    if " # " in path:
        raise ValueError("a comment cannot follow a path; put it on a line of its own")
    if path.startswith(("'", '"')) or path.endswith('"'):
        raise ValueError("the quotes do not enclose the whole path; remove them")
    if any(character < " " for character in path):
        raise ValueError(f"{path!r} has a control character; check the line ends, and write folders with /")
    return path


def refuse_shared(path: str, key: str) -> None:
    """Refuse a secret file that other users can access. `key` is the setting that names the file.

    A read-only mount may be readable for all, because a container's user seldom owns the file.

    Raises:
        ConfigError: The file's mode gives its group or others a permission.
    """
    try:
        is_shared = os.stat(path).st_mode & 0o077 and not os.statvfs(path).f_flag & os.ST_RDONLY
    except OSError:  # reading the file reports that
        return
    if is_shared:
        raise ConfigError(f"{key} {path} is not safe: other users can access it", hint=f"chmod 600 {path}", key=key)


def text_lines(stream: IO[bytes], name: str, *, length_max: int = -1, strict: bool = True) -> Iterator[str]:
    """Yield each line of UTF-8 text as soon as it is read, without a byte order mark. Each line end becomes LF.

    Args:
        stream: The file or pipe, which stays open.
        length_max: The number of characters after which a longer line is split.
        strict: Whether to refuse a line that is not UTF-8. Otherwise the caller runs `check_encoding` on each line.

    Raises:
        ConfigError: A line is not UTF-8 text.
    """
    reader = io.TextIOWrapper(stream, "utf-8-sig", "surrogateescape")
    try:
        for number, line in enumerate(iter(lambda: reader.readline(length_max), ""), 1):
            try:
                if strict:
                    check_encoding(line)
            except ValueError as error:
                raise ConfigError(f"{name}:{number}: {error}", hint=_CONVERT, file=name, line=number) from None
            yield line.lstrip("\ufeff").removesuffix("\x1a")  # `cat` leaves marks in mid-file; DOS adds Ctrl-Z
    finally:
        if not reader.closed:
            reader.detach()  # a collected wrapper would close the stream


def decode(content: bytes, name: str, *, strict: bool = True) -> str:
    """Return a whole text, with the arguments and errors of `text_lines`."""
    return "".join(text_lines(io.BytesIO(content), name, strict=strict))


def read_text(path: str | Path) -> str:
    """Return the text of a file of at most 1 MiB.

    Raises:
        ConfigError: The file cannot be read, is too large, or is not text.
    """
    try:
        with open(user_path(path), "rb") as stream:
            content = stream.read(_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        cause = getattr(error, "strerror", None) or error
        raise ConfigError(
            f"{path} cannot be read: {cause}", hint="check the path and its permissions", file=str(path)
        ) from error
    if len(content) > _BYTES_MAX:
        raise ConfigError(f"{path} is larger than {_BYTES_MAX} bytes", hint="check the path", file=str(path))
    return decode(content, str(path))
