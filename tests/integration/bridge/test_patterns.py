"""Each row of the guide's table of patterns gives its programs what they get on direct connections."""

import asyncio
import re
import shlex
from pathlib import Path

import pytest

from tests.integration.bridge.linking import PATIENCE_S
from tools.soaks.bridge.patterns import PATTERNS
from tools.soaks.bridge.stage import Plan, new_links, play

GUIDE = (Path(__file__).parents[3] / "docs/how-to/link-zeromq-programs.md").read_text()
ROWS = re.findall(r"^\| ([^|]+) \| (typed|tunnel) \| `(.+)` \|$", GUIDE, re.MULTILINE)
PLAN = Plan(late="bind", pause_s=0.2, replies=3)


def name_of(title):
    return re.sub(r"\W", "_", title.lower())


def test_the_guide_has_a_row_for_each_pattern():
    assert {name_of(row[0]) for row in ROWS} == PATTERNS.keys() - {"first_reply"}


@pytest.mark.parametrize(("title", "mode", "command"), ROWS, ids=[name_of(row[0]) for row in ROWS])
def test_a_pattern_passes_with_its_command(link, title, mode, command):
    pattern = PATTERNS[name_of(title)]
    links = new_links(is_direct=False)
    ports = dict(enumerate((port for each in links for port in each), 5555))
    words = shlex.split(re.sub(r"\b55\d\d\b", lambda it: str(ports[int(it[0])]), command))
    assert ("--tunnel" in words) == (mode == "tunnel")
    for option, line in zip(words[::2], words[1::2], strict=True):
        link(f"{option} {line}")

    async def both():
        return await asyncio.gather(*(play(pattern, PLAN, it, PATIENCE_S) for it in (new_links(is_direct=True), links)))

    direct, bridged = asyncio.run(both())
    assert direct[0]
    assert direct[1]
    assert bridged == direct
