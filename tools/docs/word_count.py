"""Counts the manual's handwritten words: those of the README and of `docs/`, without the generated pages."""

from pathlib import Path
from typing import Final

__all__ = ("GENERATED_MARK", "handwritten")

# The first line of each generated page.
GENERATED_MARK: Final = (
    "<!-- Made from the code by `python3 -m tools docs --write`. Change the code's comments, not this page. -->"
)


def handwritten(root: Path) -> int:
    """Return the number of words, including those of tables and code."""
    pages = [root / "README.md", *(root / "docs").rglob("*.md")]
    texts = (page.read_text(encoding="utf-8") for page in pages)
    return sum(len(text.split()) for text in texts if not text.startswith(GENERATED_MARK))
