"""Every language that can run here goes through `conformance.py`; the others are skipped by name."""

import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

import pytest

from fdn.testing import NodeProcess
from tests.interop import table
from tests.interop.conformance import CAPABILITIES, Scene
from tests.interop.peers import C_FLAGS, LANGUAGES, Failure, Peer, build, c_objects, why_not

# The first test builds the programs and starts them all, and the nodes: on a busy machine that takes its time.
pytestmark = pytest.mark.timeout(600)

HERE: Final = Path(__file__).parent
PAGE: Final = HERE / "README.md"


@pytest.fixture(scope="module")
def peers(prepared: Callable[[str], Sequence[str | Path]]) -> Iterator[dict[str, Peer]]:
    """The programs of all languages that can run here, beside one another."""
    started: dict[str, Peer] = {}
    try:
        for name in LANGUAGES:
            if not why_not(name):
                started[name] = Peer(name, prepared(name))
        yield started
    finally:
        for peer in started.values():
            peer.end()


@pytest.fixture(scope="module")
def scene(peers: dict[str, Peer]) -> Iterator[Scene]:
    with Scene.set([*peers.values()]) as scene:
        yield scene


@pytest.mark.slow
@pytest.mark.parametrize("capability", CAPABILITIES)
@pytest.mark.parametrize("language", LANGUAGES)
def test_conforms(language: str, capability: str, peers: dict[str, Peer], scene: Scene) -> None:
    if reason := why_not(language) or LANGUAGES[language].lacks.get(capability, ""):
        pytest.skip(reason)
    CAPABILITIES[capability](peers[language], scene)
    assert scene.dropped() == []


def test_every_program_is_driven_here() -> None:
    assert {path.parent.name for path in HERE.glob("*/*[pP]eer.*")} == {*LANGUAGES}


def test_the_page_shows_the_table() -> None:
    said = {(name, capability): "yes" for name in LANGUAGES for capability in CAPABILITIES}
    for name, language in LANGUAGES.items():
        said.update({(name, capability): "no" for capability in language.lacks})
    page = PAGE.read_text(encoding="utf-8").splitlines()
    header, rule, *rows = table.rows(said)
    differences = [row for row in rows if "| no " in row]
    shared = [f"- {row.split('|')[1].strip()}" for row in rows if row not in differences]
    assert [line for line in (header, rule, *differences, *shared) if line not in page] == []


def example(language: str, node: NodeProcess) -> str:
    """The program that the page shows, for this node."""
    code, *_ = re.findall(rf"```{language}\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    return re.sub(r'(?<!require\()"fdn"', '"test"', code).replace("tcp://127.0.0.1:7400", node.endpoint)


@pytest.mark.slow
def test_the_example_in_javascript_runs(scene: Scene) -> None:
    if why_not("node"):
        pytest.skip(why_not("node"))
    command = ["node", str(HERE / "node" / "example.js"), scene.first.endpoint, "test"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.split("\n") == ["5", "0", "1", "2", "HELLO", "orders.eu.created { total: 12.5 }", ""], (
        done.stderr
    )


@pytest.mark.slow
def test_the_example_in_c_runs(scene: Scene, tmp_path: Path, prepared: Callable[[str], Sequence[str | Path]]) -> None:
    built = Path(prepared("c")[0]).parent
    program = tmp_path / "example.c"
    program.write_text(example("c", scene.first))
    options = ("-std=c11", "-Werror", *C_FLAGS, f"-I{HERE / 'c'}")
    build("cc", *options, "-o", tmp_path / "example", program, *c_objects(built), "-lzmq")
    done = subprocess.run([tmp_path / "example"], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "5\n"), done.stderr


@pytest.mark.slow
def test_the_example_in_lua_runs(scene: Scene) -> None:
    if why_not("lua"):
        pytest.skip(why_not("lua"))
    command = ["luajit", "-e", example("lua", scene.first)]
    done = subprocess.run(command, cwd=HERE / "lua", capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (0, "5\n"), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("language", ["lua"])
def test_an_invalid_name_gets_the_specified_code(scene: Scene, start: Callable[..., Peer]) -> None:
    peer = start()
    scene.meet(peer)
    for verb, name in (("serve", "zoë"), ("serve", "fdn.mine"), ("serve", "x" * 201), ("subscribe", "a.>.b")):
        with pytest.raises(Failure) as refused:
            peer.ask(verb, to=name)
        assert refused.value.code == "config", name
