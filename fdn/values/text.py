"""The shared rules for reading text that people write: surrounding blanks, quotes and lists.

The module does no I/O, and is light enough for a client to import. `fdn.values.text_files` applies it to files and
paths.
"""

import re
from collections.abc import Sequence
from typing import Final

__all__ = (
    "TRUTH_WORDS",
    "check_encoding",
    "first_names",
    "full_address",
    "indented",
    "split_list",
    "trim",
    "unprintable",
    "unquote",
)

TRUTH_WORDS: Final = {
    "1": True,
    "true": True,
    "yes": True,
    "on": True,
    "0": False,
    "false": False,
    "no": False,
    "off": False,
}
_INVISIBLE: Final = "\ufeff\u200b\u200e\u200f\u2060"  # left behind by copying from a web page
_NOT_TEXT: Final = "[\0\udc80-\udcff]"  # UTF-16 without a mark is valid UTF-8, with zero bytes
_QUOTES: Final = {'"': '"', "'": "'", "\u201c": "\u201d", "\u2018": "\u2019", "\u201e": "\u201c"}


def check_encoding(line: str) -> None:
    """Refuse a line from `fdn.values.text_files.text_lines` whose bytes were not UTF-8 text.

    Raises:
        ValueError: The line has a zero byte, or bytes that are not UTF-8.
    """
    if re.search(_NOT_TEXT, line):
        raise ValueError("not UTF-8 text; save the file as UTF-8")


def trim(text: str) -> str:
    """Return `text` without the blanks, line ends and invisible characters around it."""
    return text.strip().strip(_INVISIBLE).strip()


def unquote(text: str) -> str:
    """Return `text` trimmed, and without one pair of quotes that encloses all of it."""
    text = trim(text)
    closing = _QUOTES.get(text[:1])
    return trim(text[1:-1]) if closing and text.find(closing, 1) == len(text) - 1 else text


def split_list(text: str) -> list[str]:
    """Split a list at commas and line ends. A quoted entry may contain both."""
    entries = []
    while text := trim(text):
        closing = _QUOTES.get(text[0])
        quoted = closing and re.match(rf".[^{closing}]*{closing}(?=[ \t\r]*(,|\n|$))", text, re.DOTALL)
        entry = quoted[0] if quoted else re.split("[,\n]", text, maxsplit=1)[0]
        entries.append(unquote(entry))
        text = text[len(entry) :].lstrip(" \t\r")[1:]
    return [entry for entry in entries if entry]


def full_address(text: str) -> str:
    """Normalise an address without validating it: ` LocalHost:7400/` becomes `tcp://localhost:7400`."""
    scheme, separator, rest = unquote(text).partition("://")
    if not separator:
        scheme, rest = "tcp", scheme
    if scheme.lower() == "tcp":
        host, percent, zone = rest.rstrip("/").partition("%")  # the name of an interface keeps its case
        rest = host.lower() + percent + zone
    return f"{scheme.lower()}://{rest}"


def first_names(names: Sequence[str], shown_max: int) -> str:
    """Join the first names, and count the others: `a, b and 3 more`."""
    more = len(names) - shown_max
    return ", ".join(names[:shown_max]) + (f" and {more} more" if more > 0 else "")


def indented(text: str) -> str:
    """Return text that can neither control a terminal nor forge a line: each line after the first is indented."""
    if text.isprintable():
        return text
    lines = text.replace("\r\n", "\n").replace("\t", "    ").split("\n")
    return "\n    ".join(line if line.isprintable() else _replaced(line) for line in lines)


def _replaced(line: str) -> str:
    return "".join(it if it.isprintable() else "\ufffd" for it in line)


def unprintable(text: str) -> str:
    """Return the name of the first unprintable character, such as `U+00A0 (no-break space)`; empty if there is none."""
    found = next((character for character in text if not character.isprintable()), "")
    if not found:
        return ""
    import unicodedata  # only error messages need it

    name = "line end" if found in "\r\n" else unicodedata.name(found, "control character").lower()
    return f"U+{ord(found):04X} ({name})"
