"""Every module says what it is, what it offers, and where it is tested."""

import ast
import collections
import graphlib
import importlib
import types
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).parents[2]
PACKAGES = ("fdn", "transports", "topologies", "consensus")
FILES = sorted(path.relative_to(ROOT) for package in PACKAGES for path in (ROOT / package).rglob("*.py"))
PUBLIC = [path for path in FILES if path.name == "__init__.py" or not path.name.startswith("_")]


def module_name(path: Path) -> str:
    parts = (path if path.parts[0] == "fdn" else "fdn" / path).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def mirror(path: Path) -> Path:
    return Path("tests/unit", path.parent, f"test_{path.name}")


def needs_test(path: Path) -> bool:
    """All but tables of contents, private modules, and protocols and enums that hold no behaviour of their own."""
    if path.name.startswith("_"):
        return False
    tree = ast.parse((ROOT / path).read_text(encoding="utf-8"))
    is_protocol = any(
        isinstance(node, ast.ClassDef) and any("Protocol" in ast.unparse(base) for base in node.bases)
        for node in tree.body
    )
    functions = (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))
    is_enum = [ast.unparse(base) for node in tree.body if isinstance(node, ast.ClassDef) for base in node.bases] == [
        "enum.Enum"
    ]
    return not (is_protocol or is_enum) or any(does_something(function) for function in functions)


def does_something(function: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    return not all(is_idle(line) for line in function.body)


def is_idle(line: ast.stmt) -> bool:
    match line:
        case ast.Expr(value=ast.Constant()):  # a docstring, or `...`
            return True
        case ast.Assign(targets=[ast.Attribute(value=ast.Name(id="self"))], value=ast.Name()):  # keeps an argument
            return True
        case _:
            return False


@pytest.fixture(params=PUBLIC, ids=module_name)
def module(request: pytest.FixtureRequest) -> types.ModuleType:
    return importlib.import_module(module_name(request.param))


def test_module_has_a_docstring(module: types.ModuleType):
    assert module.__doc__, f"{module.__name__} does not say what it is"


def test_module_has_a_whole_all(module: types.ModuleType):
    names = module.__dict__.get("__all__")
    assert isinstance(names, tuple), f"{module.__name__}.__all__ must be a tuple, is {names!r}"
    assert len(set(names)) == len(names), f"{module.__name__}.__all__ names something twice"
    missing = [name for name in names if not hasattr(module, name)]
    assert not missing, f"{module.__name__}.__all__ names what is not there: {missing}"


@pytest.mark.parametrize("path", [path for path in PUBLIC if path.name != "__init__.py"], ids=module_name)
def test_module_has_its_test_file(path: Path):
    is_tested = (ROOT / mirror(path)).is_file()
    assert is_tested or not needs_test(path), f"{path} is tested nowhere: expected {mirror(path)}"


@pytest.mark.parametrize("folder", sorted({path.parent for path in FILES}), ids=str)
def test_folder_is_a_package(folder: Path):
    # A folder without __init__.py imports from a checkout, and is missing from the wheel.
    assert (ROOT / folder / "__init__.py").is_file()


@pytest.mark.parametrize("package", PACKAGES)
def test_package_is_typed(package: str):
    assert (ROOT / package / "py.typed").is_file()


def test_no_import_circle():
    """Imports inside functions count; imports for annotations never run, and do not count."""
    graph = grimp.build_graph("fdn", exclude_type_checking_imports=True, cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    order = list(graphlib.TopologicalSorter(imports).static_order())  # CycleError names the circle
    assert order.index("fdn.transports.channel") < order.index("fdn.node")


def test_a_class_name_has_one_meaning():
    same_meaning = (
        "Client ClientClaim ClientService ClientStream ClientSubscription Node "  # asyncio and blocking forms
        "PeerGone PeerUp Received Send Tick "  # each pure core declares its own inputs and effects
        "Compacted Kind LinkDown LinkUp RemoteProtocolError RouteChanged"  # layers that may not import each other
    )
    wire_tags = "Ack Compare Gossip Refused"
    homes = collections.defaultdict(list)
    for path in FILES:
        for node in ast.parse((ROOT / path).read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                homes[node.name].append(str(path))
    allowed = f"{same_meaning} {wire_tags}".split()
    assert not {name: paths for name, paths in homes.items() if len(paths) > 1 and name not in allowed}


def test_the_rule_for_test_files():
    assert mirror(Path("transports/wire/batch.py")) == Path("tests/unit/transports/wire/test_batch.py")
    assert not needs_test(Path("fdn/__init__.py"))
    assert not needs_test(Path("fdn/_guard.py"))
    assert not needs_test(Path("transports/transport.py"))
    assert needs_test(Path("transports/channel.py"))
