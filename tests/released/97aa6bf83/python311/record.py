"""Write the archive of this interpreter's Python anew, such as 3.11.tar.xz. The interpreter must import fdn 0.6.0.

Failed steps keep a traceback, so run it from neutral paths.
"""

import json
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

from waiting_workflows import record, resume

import fdn
from fdn.testing import virtual


@virtual
async def write_data(folder, seen):
    seen |= await record(folder)


@virtual
async def write_expectation(folder, seen, path):
    expected = await resume(folder)
    for name, it in expected.items():
        assert isinstance(it["end"], dict), (name, it)
        assert seen[name].items() <= it["end"].items(), f"the replay of {name} differs from its first run"
    path.write_text(json.dumps(expected, indent=1))


def neutral(member):
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


if __name__ == "__main__":
    assert fdn.__version__ == "0.6.0"
    target = Path(__file__).with_name(f"{sys.version_info.major}.{sys.version_info.minor}.tar.xz")
    with tempfile.TemporaryDirectory() as scratch:
        stored, seen = Path(scratch, "stored"), {}
        write_data(stored / "data", seen)
        write_expectation(shutil.copytree(stored / "data", Path(scratch, "copy")), seen, stored / "expect.json")
        with tarfile.open(target, "w:xz") as archive:
            archive.add(stored, "stored", filter=neutral)
    print("written", target.name)
