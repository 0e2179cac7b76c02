"""What comes from the network is data, and never code (ecosystem: exact versions, RCE): nothing unpickles, evaluates or
imports it.
"""

import ast
import pickle
import re
import sys
import unicodedata
from pathlib import Path

import msgpack
import msgspec
import pytest

from fdn.transports.channel import Channel
from fdn.transports.wire.envelope import Envelope, Kind
from tests.unit.fdn.harness import Mallory, World, until, virtual
from tools.fuzzing.victim import app

ROOT = Path(__file__).parents[2]
PACKAGES = ("fdn", "transports", "topologies", "consensus")
EXECUTES = {"pickle", "cPickle", "dill", "cloudpickle", "marshal", "shelve", "joblib", "jsonpickle"}
RUNS = {"eval", "exec", "compile", "__import__", "import_module", "run_path", "run_module", "spec_from_file_location"}
RUNS |= {"_import_in_turn"}  # of fdn/__init__.py
# Where something is run or imported by a name that is no constant, and whose word that is.
BY_NAME = {
    "fdn/__init__.py": "a name of ours",
    "fdn/bench/worker.py": "a role of ours",
    "fdn/cli/root.py": "a command of ours",
    "fdn/parts.py": "a part of ours, when it is first needed",
    "fdn/django/__init__.py": "a name of ours",
    "fdn/django/project.py": "a module of the project, from its settings",
    "fdn/django/results.py": "a module of Django",
    "fdn/discovery/strategies.py": "a kind of source that we know, from the settings",
    "fdn/hosting/app_loader.py": "the user's, on the command line",
    "fdn/hosting/process_tuning.py": "modules of ours, from its constant START_MODULES",
    "fdn/hosting/processes/leash.py": "the one that we were started with",
    "fdn/hosting/processes/prefork.py": "modules of ours, before the first fork",
    "fdn/sync/__init__.py": "a name of ours",
    "fdn/testing/__init__.py": "a name of ours",
    "fdn/types.py": "a name of ours",
    "fdn/values/deferred_imports.py": "an import under `if TYPE_CHECKING:` in the source of a local handler",
    "fdn/values/pinned_release.py": "a module of ours, from the copy that the process has made",
    "fdn/workers/fork_safety.py": "the modules of the node's own functions, named over a private socket",
    "fdn/workers/module_variables.py": "a module that the node's own script imports, named over a private socket",
    "fdn/workers/pinned_code.py": "the source of the node's own modules, sent over a private socket",
}
# A node pickles only for its own worker processes, over a socket pair.
MAY_IMPORT = {
    "fdn/workers/pickling.py": {"pickle", "cloudpickle", "marshal"},
    "fdn/workers/call_copies.py": {"pickle"},
    "fdn/workers/copied_globals.py": {"pickle"},
    "fdn/workers/random_streams.py": {"pickle"},
    "fdn/workers/joblib_backend.py": {"joblib"},
}
SOURCES = [path for package in PACKAGES for path in sorted((ROOT / package).rglob("*.py"))]


def nodes_if_mentioned(path: Path, names: set[str]) -> list[ast.AST]:
    """All syntax nodes of a file. A file whose text has none of the names needs no parsing."""
    text = path.read_text(encoding="utf-8")
    words = re.findall(r"\w+", unicodedata.normalize("NFKC", text))  # as Python normalises identifiers
    return [] if names.isdisjoint(words) else list(ast.walk(ast.parse(text)))


def imported(path: Path) -> set[str]:
    names = set()
    for node in nodes_if_mentioned(path, EXECUTES):
        if isinstance(node, ast.Import):
            names |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names.add(node.module.partition(".")[0])
    return names


def run_by_name(path: Path) -> set[str]:
    """What is called, or handed on to be called, of `RUNS` with anything but a constant."""
    found = set()
    for node in nodes_if_mentioned(path, RUNS):
        if isinstance(node, ast.Call):
            for called, given in ((node.func, node.args), *((each, node.args[1:]) for each in node.args)):
                name = called.id if isinstance(called, ast.Name) else getattr(called, "attr", "")
                is_re = isinstance(called, ast.Attribute) and ast.unparse(called.value) == "re"
                constant = any(isinstance(each, ast.Constant) for each in given)
                if name in RUNS and not is_re and not constant:
                    found.add(name)
    return found


def test_no_package_runs_its_input():
    found = {str(path.relative_to(ROOT)): imported(path) & EXECUTES for path in SOURCES}
    assert {path: names for path, names in found.items() if names} == MAY_IMPORT
    assert {str(path.relative_to(ROOT)) for path in SOURCES if run_by_name(path)} == set(BY_NAME)


def test_the_rule_sees_what_it_forbids(tmp_path: Path):
    planted = tmp_path / "planted.py"
    for source in ("import pickle", "from pickle import loads", "def f():\n    import marshal, os"):
        planted.write_text(source)
        assert imported(planted) & EXECUTES
    for source in ("eval(x)", "importlib.import_module(name)", "thread(import_module, name)", "builtins.exec(x)"):
        planted.write_text(source)
        assert run_by_name(planted)


class Bomb:
    def __init__(self, path: Path) -> None:
        self._path = path

    def __reduce__(self) -> tuple[object, ...]:
        return Path.touch, (self._path,)


def test_no_peer_has_anything_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    exploded = tmp_path / "exploded"
    (tmp_path / "planted_by_a_peer.py").write_text(f"open({str(exploded)!r}, 'w').close()\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    pickled, touch = pickle.dumps(Bomb(exploded)), f"open({str(exploded)!r}, 'w')"
    payloads = [
        pickled,
        {"__class__": "planted_by_a_peer.Thing", "__reduce__": ["os.system", touch], "type": "planted_by_a_peer"},
        *(msgpack.ExtType(code, pickled) for code in range(8)),
        ["planted_by_a_peer", touch],
    ]
    targets = ("echo", "os.system", "builtins.eval", "planted_by_a_peer.run", "fdn.node.work", "fdn.planted_by_a_peer")

    @virtual
    async def run() -> None:
        async with World() as world:
            [node] = await world.cluster(1, app)
            mallory = Mallory(world)
            meta = {5: "planted_by_a_peer"}
            for channel in Channel:
                line = await mallory.dial(node, channel)
                for kind in (Kind.CALL, Kind.CAST, Kind.EVENT, Kind.ERROR, Kind.CORE):
                    for to in targets:
                        for number, payload in enumerate(payloads):
                            body = msgspec.Raw(msgpack.packb(payload))
                            line.connection.send_exempt(Envelope(kind, to, number + 1, 0, meta, body))
            await world.advance(1)
            heard = (await node.stats()).data.listeners["data"].messages_received
            await until(lambda: heard > len(targets) * len(payloads))

    run()
    assert not exploded.exists()
    assert "planted_by_a_peer" not in sys.modules
    pickle.loads(pickled)  # noqa: S301  (our own)
    assert exploded.exists()  # it would have shown
