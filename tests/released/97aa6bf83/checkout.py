"""The checkout that is being tested, and the files of 97aa6bf83 from its history."""

import io
import subprocess
import sys
import tarfile
from pathlib import Path

import fdn

COMMIT = "97aa6bf83"
INSTALLED = Path(fdn.__file__).resolve().parents[1]
CHECKOUT = (
    INSTALLED if (INSTALLED / "CHANGELOG.md").exists() else Path.cwd()
)  # beside a wheel, run in a checkout's root


def unpack(folder: Path, *paths: str) -> None:
    done = subprocess.run(["git", "archive", COMMIT, *paths], cwd=CHECKOUT, capture_output=True)
    if done.returncode:
        print(f"cannot run: git has no commit {COMMIT} in {CHECKOUT}: {done.stderr.decode().strip()}")
        sys.exit(2)
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
