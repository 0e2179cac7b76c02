"""One contract for Python, TypeScript and C: the outcomes of the scenarios must equal the tables of the documents.

Set `CONTRACT_TREE` to another checkout to judge its libraries.
"""

import concurrent.futures
import contextlib
import os
import re
import sys
from pathlib import Path

import pytest

from fdn.testing import ProcessCluster
from tests.interop.contract.scenarios import GROUPS
from tests.interop.contract.stage import APP, Stage
from tests.interop.peers import C_FLAGS, HERE, PATIENT, ROOT, build, c_objects
from tools.clients import typescript_build

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PAGE = ROOT / "docs/reference/languages.md"
PROGRAMS = HERE / "contract"


def documented():
    """Return the three outcomes of each situation. A table with one outcome holds it for all languages."""
    equal = (HERE / "README.md").read_text().partition("\n## Equal behaviour")[2].partition("\n## ")[0]
    different = PAGE.read_text().partition("\n## Further differences")[0]
    text = (equal + different).replace("`", "")
    rows = [line.split(" | ") for line in re.findall(r"^\| (?!Situation)(.*) \|$", text, re.MULTILINE)]
    return {situation: cells * 3 if len(cells) == 1 else cells[:3] for situation, *cells in rows}


@pytest.fixture
def commands(prepared, tmp_path):
    if tree := os.environ.get("CONTRACT_TREE"):
        typescript_build.build(project := tmp_path, tree=Path(tree))
        library = [*Path(tree).glob("tools/clients/c/src/*.c")]
    else:
        project = Path(prepared("typescript")[-1]).parent
        library = c_objects(Path(prepared("c")[0]).parent)
    headers = f"-I{tree or ROOT}/tools/clients/c/include/fdn"
    build("cc", *C_FLAGS, headers, "-o", tmp_path / "program", PROGRAMS / "program.c", *library, "-lzmq")
    return {
        "python": (sys.executable, PROGRAMS / "program.py"),
        "typescript": ("node", PROGRAMS / "program.mjs", project / "node_modules/fdn-client/dist/index.js"),
        "c": (tmp_path / "program",),
    }


def play(scenario, commands, cluster, seen):
    with contextlib.ExitStack() as stack:
        stage = Stage(commands, cluster, stack)
        for situation, outcomes in scenario(stage):
            seen[situation] = [{True: "yes", False: "no"}.get(it, it) for it in outcomes]
        stage.programs.close()


@pytest.mark.long
def test_each_language_behaves_as_the_page_says(commands):
    seen, plays = {}, []
    with ProcessCluster(environment=PATIENT) as cluster:
        cluster.start(1, app=APP)
        for group in GROUPS:
            with concurrent.futures.ThreadPoolExecutor(len(group)) as pool:
                plays += [pool.submit(play, scenario, commands, cluster, seen) for scenario in group]
    expected = documented()
    wrong = [
        f"{it} {seen.get(it)}, but the page says {expected.get(it)}"
        for it in seen | expected
        if seen.get(it) != expected.get(it)
    ]
    print(*wrong, sep="\n")
    if failures := [it.exception() for it in plays if it.exception()]:
        raise ExceptionGroup("scenarios have failed", failures)
    assert not wrong
