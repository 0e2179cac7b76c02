"""The version tells this build from every release. `fdn upgrade` has no other way to tell them apart."""

import json
from pathlib import Path

import fdn
from fdn.runtime.membership.version_gate import version_key

HERE = Path(__file__).parent
RELEASES = {
    "30fc6cd": "0.1.0",
    "2b81f31b": "0.1.0",
    "453d22a0": "0.2.0",
    "7d94a01a": "0.3.0",
    "ac953b2b": "0.3.0",
    "ae4fae5b": "0.4.0",
    "44a80b53": "0.5.0",
    "97aa6bf83": "0.6.0",
}


def test_the_version_exceeds_every_recorded_release():
    recorded = {it.parent.name for it in HERE.glob("*/stored.tar.xz")}
    assert recorded == {*RELEASES}, "add the new release to RELEASES"
    assert version_key(fdn.__version__) > max(map(version_key, RELEASES.values())), (
        "raise `__version__` in fdn/__init__.py"
    )


def test_the_typescript_package_and_its_page_have_the_version():
    root = HERE.parents[1]
    package = json.loads((root / "tools/clients/typescript/package.json").read_bytes())
    lock = json.loads((root / "tools/clients/typescript/package-lock.json").read_bytes())
    assert {package["version"], lock["version"], lock["packages"][""]["version"]} == {fdn.__version__}
    assert f"fdn-client-{fdn.__version__}.tgz" in (root / "docs/how-to/use-another-language.md").read_text("utf-8")
