"""The list of public modules is true, and covers the programs that write and open the releases' data."""

import importlib
import re
from pathlib import Path

import pytest

from tools.testing.public_modules import PUBLIC_MODULES, is_public


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_a_public_module_is_a_file_that_type_checkers_find(module):
    found = importlib.import_module(module.removesuffix(".*"))
    assert found.__all__
    assert found.__spec__.has_location


def test_the_programs_of_the_stored_data_import_only_public_modules():
    kits = [path for path in Path(__file__).parent.rglob("*.py") if not path.name.startswith("test_")]
    code = "\n".join(path.read_text(encoding="utf-8") for path in kits)
    imported = set(re.findall(r"^\s*(?:from|import) (fdn[\w.]*)", code, re.MULTILINE))
    assert {"fdn", "fdn.sync", "fdn.testing"} <= imported
    assert not {module for module in imported if not is_public(module)}
