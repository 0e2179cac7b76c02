"""Every module says what it is and what it offers."""

import ast
import collections
import graphlib
import importlib
import re
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[2]
PACKAGES = ("fdn", "transports", "topologies", "consensus")
FILES = sorted(path.relative_to(ROOT) for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
PUBLIC = [path for path in FILES if path.name == "__init__.py" or not path.name.startswith("_")]
MODULE_LINES_MAX = 800
# One import of `Node` in a lower layer ties more than 100 modules together.
CIRCLE_MODULES_MAX = 15


def module_name(path: Path) -> str:
    parts = (path if path.parts[0] == "fdn" else "fdn" / path).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def test_every_module_has_a_docstring_and_a_whole_all():
    models = Path("fdn/django/outbox/models.py")  # Django imports a model only inside a project
    for module in (importlib.import_module(module_name(path)) for path in PUBLIC if path != models):
        assert module.__doc__, f"{module.__name__} has no docstring"
        names = module.__dict__.get("__all__")
        assert isinstance(names, tuple), f"{module.__name__}.__all__ must be a tuple, is {names!r}"
        assert len(set(names)) == len(names), f"{module.__name__}.__all__ names something twice"
        missing = [name for name in names if not hasattr(module, name)]
        assert not missing, f"{module.__name__}.__all__ names what is not there: {missing}"


def test_every_folder_is_a_package():
    # A folder without __init__.py imports from a checkout, and is missing from the wheel.
    assert not {path.parent for path in FILES if not (ROOT / path.parent / "__init__.py").is_file()}


def test_every_package_is_typed():
    assert all((ROOT / package / "py.typed").is_file() for package in PACKAGES)


def test_no_module_is_too_long():
    lengths = {str(path): (ROOT / path).read_bytes().count(b"\n") for path in FILES}
    too_long = {path: lines for path, lines in lengths.items() if lines > MODULE_LINES_MAX}
    assert not too_long, f"split each module of more than {MODULE_LINES_MAX} lines along its jobs"


def test_no_import_circle():
    """Imports inside functions count; imports for annotations never run, and do not count."""
    graph = grimp.build_graph("fdn", exclude_type_checking_imports=True, cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    order = list(graphlib.TopologicalSorter(imports).static_order())  # CycleError names the circle
    assert order.index("fdn.transports.channel") < order.index("fdn.node")


def test_imports_for_annotations_tie_few_modules_together():
    """A lower layer names a Protocol, such as `KernelNode`, in place of a class of a higher layer."""
    graph = grimp.build_graph("fdn", cache_dir=None)
    for exported in graph.find_modules_directly_imported_by("fdn"):  # the package only lists the public names
        graph.remove_import(importer="fdn", imported=exported)
    circles = (graph.find_upstream_modules(it) & graph.find_downstream_modules(it) | {it} for it in graph.modules)
    largest = max(circles, key=len)
    assert len(largest) <= CIRCLE_MODULES_MAX, f"these modules import one another: {', '.join(sorted(largest))}"


def test_a_class_name_has_one_meaning():
    same_meaning = (
        "Client ClientClaim ClientService ClientStream ClientSubscription Node "  # asyncio and blocking forms
        "PeerGone PeerUp Received Send Tick "  # each pure core declares its own inputs and effects
        "Compacted Kind LinkDown LinkUp RemoteProtocolError RouteChanged"  # layers that may not import each other
    )
    wire_tags = "Ack Compare Gossip Refused"
    required_by_django = "Migration"
    homes = collections.defaultdict(list)
    for path in FILES:
        for node in ast.parse((ROOT / path).read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                homes[node.name].append(str(path))
    allowed = f"{same_meaning} {wire_tags} {required_by_django}".split()
    assert not {name: paths for name, paths in homes.items() if len(paths) > 1 and name not in allowed}


def test_every_task_starts_lazily():
    """A plain `create_task` obeys a program's eager factory. A `TaskGroup` may, because its block awaits the tasks."""
    own_loops = ("fdn/bench/", "fdn/demo/", "fdn/testing/")
    own_scheduler = ("fdn/services/workflows/flow.py", "fdn/services/workflows/deterministic_scheduler.py")
    plain_start = re.compile(r"(?<!group)(?<!tasks)\.(create_task|ensure_future)\b(?!`)")
    checked = [it for it in FILES if not str(it).startswith((*own_loops, *own_scheduler, "transports/task_start.py"))]
    found = [str(path) for path in checked if plain_start.search((ROOT / path).read_text(encoding="utf-8"))]
    assert not found, "use start_task or as_future of fdn.scopes.background"


def test_no_module_has_more_than_800_lines():
    lengths = {str(path): (ROOT / path).read_bytes().count(b"\n") for path in FILES}
    assert not {path: lines for path, lines in lengths.items() if lines > 800}, "split it along its jobs"
