"""The parser for the input file of `fdn task submit-many`. Each line holds the arguments of one task.

Users paste such files from spreadsheets and Markdown. So the parser accepts CSV quoting, and skips comments, code
fences and empty spreadsheet rows.
"""

import json
import re
from collections.abc import Callable, Iterator
from typing import IO, Any, Final

import click

from fdn.cli.input_files import PAYLOAD_BYTES_MAX, lines_of
from fdn.client.codec import encode
from fdn.errors import BadRequest
from fdn.services.tasks.commands import parse_argument
from fdn.values.text import trim

__all__ = ("read_argument_lines",)

_COMMENT: Final = re.compile(r"(#+|//)(\s.*)?|```\w*")
_EMPTY_ROW: Final = re.compile(r",{2,}|;{2,}|sep=[,;|]")  # or Excel's declaration of the separator
_QUOTED_CELL: Final = re.compile(r'"(?:[^"]|"")*+"')
_QUOTED_WINDOWS_PATH: Final = re.compile(r'"[A-Za-z]:\\[^\\]')  # JSON would read the `\t` of `C:\temp` as a tab
_SEPARATORS: Final = "\t;,"


def read_argument_lines(
    file: IO[bytes], name: str, takes_text: bool, on_note: Callable[[str], None]
) -> Iterator[list[Any]]:
    """Yield the positional arguments of each task, from the start of a file.

    Args:
        file: The input file. It must be seekable.
        name: The file's name in messages.
        takes_text: Whether the first parameter is a `str`, which gets a line such as `007` as text.
        on_note: Called with each note for the user.

    Raises:
        click.UsageError: A line cannot be parsed or encoded. The message has the line's number.
    """
    file.seek(0)
    separators = set(_SEPARATORS)  # the separators found in every line so far, which suggest a CSV file
    has_quoted_list = False
    count = 0
    for number, written in lines_of(file, name, PAYLOAD_BYTES_MAX):
        line = trim(written)
        if _COMMENT.fullmatch(line):
            on_note(f"note: line {number} is a comment or a fence; put it in double quotes to submit it")
        elif _EMPTY_ROW.fullmatch(line):
            on_note(f"note: line {number} is a spreadsheet's row without values; put it in double quotes to submit it")
        elif line:
            try:
                arguments = _arguments(line, takes_text, on_note)
                encode(arguments)
            except (click.UsageError, BadRequest) as error:
                raise click.UsageError(f"line {number} of {name}: {error.message}") from None
            separators = {it for it in separators if arguments == [line] and it in line}
            if not (takes_text or has_quoted_list) and line.startswith('"[') and _is_json(line):
                has_quoted_list = True
                on_note(
                    f"note: line {number} is in quotes, and so is one text; remove them to pass a list of arguments"
                )
            count += 1
            yield arguments
    if separators and count > 1:
        on_note(f'note: each line has {min(separators)!r}, and is one argument; write several as ["Ada", 2]')


def _arguments(line: str, takes_text: bool, on_note: Callable[[str], None]) -> list[Any]:
    if line.startswith('"') and (_QUOTED_WINDOWS_PATH.match(line) or not _is_json(line)):
        if _QUOTED_CELL.fullmatch(line):  # a spreadsheet doubles the quotes within a cell, and escapes nothing else
            line = line[1:-1].replace('""', '"')
        elif line.count('"') % 2:
            raise click.UsageError(f"{line!r:.80} lacks its closing quote; write a line break in a text as \\n")
    value = line if takes_text and not line.startswith(("[", '"')) else parse_argument(line, on_note)
    return value if isinstance(value, list) else [value]


def _is_json(line: str) -> bool:
    try:
        json.loads(line)
    except ValueError:
        return False
    return True
