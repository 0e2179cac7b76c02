"""Counts hard-to-read sentences in the manual, at an earlier revision and in the working tree.

The count is a heuristic. Each table cell and list item starts a sentence, and a code span is one word. Code blocks,
headings, table headers and cells that only list links are left out.
"""

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tools.progress import StepFailedError

__all__ = ("RELEASE", "has_free_pronoun", "is_long", "report", "sentences")

RELEASE: Final = "30fc6cd"
_WORDS_MAX: Final = 30
_LINK: Final = r"\[([^\]]*)\]\([^)\s]*\)"
_NOT_PROSE: Final = re.compile(r"(?s:^```.*?^```$|<!--.*?-->)|^#+ .*|^\|.*\n\|[-| :]+$", re.MULTILINE)
_BLOCK_END: Final = re.compile(r"\n\s*\n|\||^ *(?:[-*]|\d+\.) ", re.MULTILINE)


def sentences(markdown: str) -> list[str]:
    """Return the sentences of a page that have at least three words."""
    text = re.sub(r"`[^`]+`", "CODE", _NOT_PROSE.sub("", markdown))
    found = []
    for block in _BLOCK_END.split(text):
        if re.search(r"\w", re.sub(_LINK, "", block)):
            plain = " ".join(re.sub(_LINK, r"\1", block).replace("*", "").split())
            found += re.split(r"(?<=[.!?]) ", plain)
    return [sentence for sentence in found if len(sentence.split()) >= 3]


def is_long(sentence: str) -> bool:
    """Return whether a sentence has more than 30 words."""
    return len(sentence.split()) > _WORDS_MAX


def has_free_pronoun(sentence: str) -> bool:
    """Return whether a statement begins with "who", "whoever", "what" or "whatever" in place of a noun."""
    return bool(re.match(r"(who|what)(ever)?\b", sentence, re.IGNORECASE)) and not sentence.endswith("?")


def report(root: Path, revision: str = RELEASE) -> str:
    """Return a table with both shares for each section of the manual, at `revision` and in the working tree.

    Raises:
        StepFailedError: Git cannot read the revision.
    """
    names = _git(root, "ls-tree", "-rz", "--name-only", "--end-of-options", revision, "README.md", "docs").split("\0")
    before = _by_section({name: _git(root, "show", f"{revision}:{name}") for name in names if name.endswith(".md")})
    paths = [root / "README.md", *(root / "docs").rglob("*.md")]
    after = _by_section({path.relative_to(root).as_posix(): path.read_text(encoding="utf-8") for path in paths})
    lines = [f"{'SECTION':<18}{'VERSION':<14}{'SENTENCES':>9}{'OVER 30 WORDS':>16}{'FREE WHO, WHAT':>16}"]
    for section in sorted(before.keys() | after.keys()):
        for version, found in ((revision, before.get(section, [])), ("working tree", after.get(section, []))):
            counts = (sum(map(check, found)) for check in (is_long, has_free_pronoun))
            shares = "".join(f"{count:>9}{count / max(len(found), 1):>7.1%}" for count in counts)
            lines.append(f"{section:<18}{version:<14}{len(found):>9}{shares}")
    return "\n".join(lines)


def _by_section(pages: Mapping[str, str]) -> dict[str, list[str]]:
    sections: dict[str, list[str]] = {}
    for name, text in pages.items():
        found = sentences(text)
        for section in ("/".join(name.split("/")[:2]), "total"):
            sections.setdefault(section, []).extend(found)
    return sections


def _git(root: Path, *arguments: str) -> str:
    try:
        return subprocess.check_output(["git", *arguments], cwd=root, encoding="utf-8", stderr=subprocess.PIPE)
    except (OSError, subprocess.CalledProcessError) as error:
        reason = str(getattr(error, "stderr", error)).strip()
        raise StepFailedError(f"{reason}; pass a revision of this clone: docs --words HEAD") from error
