"""Builds the manual as a site with Sphinx. This module is also the Sphinx extension that makes the navigation.

The pages stay plain Markdown, and the site has the paths of the repository.
`docs/README.md` lists the guides, and the "Further reading" of a guide lists the pages below it.
"""

import posixpath
import re
import shutil
from pathlib import Path, PurePosixPath
from typing import Any, Final

import fdn

__all__ = ("build", "sections", "setup")

_THEME: Final = Path(__file__).with_name("theme")
_INDEXES: Final = ("docs/adr/README", "docs/runbooks/README")  # each lists the pages of its folder
_LISTED_PAGE: Final = re.compile(r"^- \[(.+?)\]\(([^)#]+\.md)\)", re.MULTILINE)
_SOURCE_LINK: Final = re.compile(r"\[([^\]]+)\]\((?:\.\./)*((?:fdn|tests|tools)/[^)#]*)[^)]*\)")
_SETTINGS: Final = {
    "project": "fdn",
    "release": fdn.__version__,
    "extensions": ["myst_parser", __name__],
    "root_doc": "README",
    "include_patterns": ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "docs/**"],
    "exclude_patterns": [".*", "build", "fdn", "tests", "tools"],
    "myst_heading_anchors": 4,
    "smartquotes": False,  # they would turn `--flag` into a dash
    "highlight_language": "text",
    "html_theme": "furo",
    "html_title": f"fdn {fdn.__version__}",
    "html_static_path": [str(_THEME)],
    "html_css_files": ["manual.css"],
    "html_search_scorer": str(_THEME / "scorer.js"),
    "html_copy_source": False,
    "html_show_copyright": False,
    "html_show_sphinx": False,
    "html_use_index": False,
}


def sections(root: Path) -> dict[str, list[tuple[str, str]]]:
    """Return the sections of the manual's index, each with the titles and paths of its pages below `root`."""
    found: dict[str, list[tuple[str, str]]] = {}
    for section in (root / "docs/README.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        links = re.findall(r"^- \[(.+?)\]\(([^)#]+\.md)\)", section, re.MULTILINE)
        paths = [(title, (root / "docs" / path).resolve().relative_to(root.resolve())) for title, path in links]
        found[section.partition("\n")[0]] = [(title, path.as_posix()) for title, path in paths]
    return found


def build(root: Path, folder: Path) -> int:
    """Build the site into `folder`, and return the exit status. A warning fails the build."""
    from sphinx.application import Sphinx

    site = Sphinx(root, None, folder, folder / ".cache", "html", _SETTINGS, status=None, warningiserror=True)
    site.build()
    shutil.copy(folder / "README.html", folder / "index.html")
    return site.statuscode


def setup(app: Any) -> None:
    """Let Sphinx prepare the text of each page."""
    from pygments.lexers.special import TextLexer  # type: ignore[import-untyped]

    app.add_lexer("hex", TextLexer)
    app.add_lexer("recipe", TextLexer)
    app.connect("source-read", _name_source_files)
    app.connect("source-read", _add_navigation)


def _name_source_files(app: Any, page: str, source: list[str]) -> None:
    """Turn each link to the source tree into its text and path, because the site has only the manual."""
    source[0] = _SOURCE_LINK.sub(r"\1 (`\2` in the repository)", source[0])


def _add_navigation(app: Any, page: str, source: list[str]) -> None:
    if page == "README":
        source[0] += _tree("", [("All pages", "docs/README.md")])
        source[0] += "".join(_tree(caption, pages) for caption, pages in sections(app.srcdir).items())
    elif page in _INDEXES:
        files = dict.fromkeys(re.findall(r"\]\(([\w-]+\.md)\)", source[0]))
        source[0] += _tree("", [("", str(PurePosixPath(page).with_name(file))) for file in files])
    elif links := _LISTED_PAGE.findall(source[0].partition("\n## Further reading\n")[2]):
        folder = posixpath.dirname(page)
        source[0] += _tree("", [(title, posixpath.normpath(f"{folder}/{path}")) for title, path in links])


def _tree(caption: str, pages: list[tuple[str, str]]) -> str:
    entries = [f"{title.replace('`', '')} </{path}>" if title else f"/{path}" for title, path in pages]
    return "\n".join(["\n\n```{toctree}", ":hidden:", f":caption: {caption}" if caption else "", "", *entries, "```\n"])
