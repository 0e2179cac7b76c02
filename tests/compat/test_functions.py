"""`fdn.foundation` offers the functions of the list, the manual maps each of them, and the ledger is complete."""

import inspect
import operator
import re
import subprocess
import sys
import tomllib
from pathlib import Path

from fdn import foundation
from tools.testing import foundation_ledger

ROOT = Path(__file__).parents[2]
FUNCTIONS = [
    (module, name.removesuffix("?"), int(arity))
    for module, listed in tomllib.loads(Path(__file__).with_name("functions.toml").read_text()).items()
    for name, arity in (each.split("/") for each in listed.split())
]


def test_every_function_is_offered_and_documented():
    for module, name, arity in FUNCTIONS:
        function = operator.attrgetter(f"{module}.{name}")(foundation)
        inspect.signature(function).bind(*range(arity))
        assert function.__doc__, f"{module}.{name}"


def test_the_manual_maps_every_function():
    page = (ROOT / "docs/reference/foundation.md").read_text(encoding="utf-8")
    sections = [(re.findall(r"[\w.]+", part.partition("\n")[0]), part) for part in page.split("\n### ")]
    rows = {module: "".join(part for title, part in sections if module in title) for module, _, _ in FUNCTIONS}
    assert not [(module, name) for module, name, _ in FUNCTIONS if f"`{name}`" not in rows[module]]


def test_the_ledger_misses_nothing_and_notices_a_lost_case(tmp_path):
    assert not foundation_ledger.read(ROOT)["missing"]
    (tmp_path / "tests/compat").mkdir(parents=True)
    (tmp_path / "tests/compat/ledger.toml").write_text('[unit]\nported = ["kept", "lost"]')
    (tmp_path / "tests/compat/test_some.py").write_text("def test_kept(): ...")
    assert foundation_ledger.summary(tmp_path) == ("1 ported, 0 strengthened, 0 not applicable, 1 missing: lost", 1)


def test_one_process_needs_no_settings():
    program = """
import sys, fdn
assert "fdn.foundation" not in sys.modules
from fdn.foundation import *
assert Config.update(["dev", "debug_mode"], True) == OK
assert Events.get(Events.store(Events.new_event("test", 1)).value).value.data == 1
assert Telemetry.emit_counter(["a"], {}) == ServiceRegistry.register("production", "me", current_pid()) == OK
print(Foundation.health().value["status"], Foundation.version())
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert not [line for line in done.stderr.splitlines() if "event loop has been blocked" not in line]  # a slow host
    assert re.fullmatch(r"healthy \d+\.\d+\.\d+\n", done.stdout)


def test_libcluster_topologies_reach_the_node():
    foundation.shutdown()
    result = foundation.initialize(config={"libcluster_topologies": {"own": {"strategy": "Shop.Strategy"}}})
    foundation.shutdown()
    assert result.error.error_type == "invalid_config_value"
    assert "no such strategy" in f"{result.error}"
