"""The sample output to which the demo's page links. The tests compare it with a real run."""

import re
from pathlib import Path
from typing import Final

__all__ = ("SHOWN", "TABLE", "facts")

_OUTPUT: Final = Path(__file__).with_name("output.txt").read_text(encoding="utf-8")
_AT: Final = _OUTPUT.index("dashboard: ")
TABLE: Final = _OUTPUT[:_AT]  # and what else only people are shown: a program gets JSON
SHOWN: Final = _OUTPUT[_AT:]  # to both


def facts(printed: str) -> set[str]:
    """The names of the facts: the beginning of each line, up to its first value."""
    names = set()
    for line in printed.splitlines():
        general = re.sub(r"^(ok|FAIL) ", "promise ", re.sub(r"\bn\d\b", "node", " ".join(line.split())))
        name = re.split(r"[\d:,(/']", general)[0].strip()
        # A fast death is told before anybody had time to suspect.
        # A starved driver logs that it refutes a suspicion, or that it sends around a silent link.
        if name and not name.startswith(("node is suspected", "refuted", "consensus messages to")):
            names.add(name)
    return names
