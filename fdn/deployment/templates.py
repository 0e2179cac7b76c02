"""Fills the templates of deployment files."""

import json
import re
import string
from collections.abc import Iterable

__all__ = ("flow_list", "render_template")

_CONDITION = re.compile(r"\?(!?)(\w+) ")


def render_template(template: str, **values: object) -> str:
    """Substitute each `$name` in `template`.

    A line that begins with `?name ` is kept only if that value is true, and one with `?!name ` only if it is false.
    """
    lines = [
        line[found.end() :] if found else line
        for line in template.splitlines(keepends=True)
        if (found := _CONDITION.match(line)) is None or bool(values[found[2]]) != bool(found[1])
    ]
    return string.Template("".join(lines)).substitute(values)


def flow_list(words: Iterable[str]) -> str:
    """Return a YAML list whose entries stay text."""
    return json.dumps(list(words), ensure_ascii=False)
