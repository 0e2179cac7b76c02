"""The dashboard and the gateway refuse a file of tokens that other users can access, except on a read-only mount."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import fdn
import fdn.sync

LINES = {"dashboard": f"operator ann {'a' * 24}\n", "gateway": f"shop {'a' * 24}\n"}


def settings_of(part: str, file: Path, mode: int) -> dict[str, dict[str, str]]:
    file.write_text(LINES[part])
    file.chmod(mode)
    return {part: {"listen": "127.0.0.1:0", "tokens_file": str(file)}}


@pytest.mark.parametrize("mode", [0o644, 0o640, 0o602])
@pytest.mark.parametrize("part", LINES)
def test_a_shared_file_is_refused_at_the_start(tmp_path: Path, part: str, mode: int):
    with pytest.raises(fdn.ConfigError, match=r"other users can access it.*chmod 600"):
        fdn.sync.Node(parts=settings_of(part, tmp_path / "tokens", mode)).start()


def test_a_read_only_mount_may_be_readable_for_all(tmp_path: Path):
    if not shutil.which("unshare") or subprocess.run(["unshare", "-rm", "true"], check=False).returncode:
        pytest.skip("a mount needs a mount namespace")
    parts = {part: settings_of(part, tmp_path / part, 0o644)[part] for part in LINES}
    mounts = "".join(f"mount --bind -o ro {part} {part} && " for part in LINES)
    program = f"import fdn.sync\nwith fdn.sync.Node(parts={parts!r}): pass"
    words = ["unshare", "-rm", "sh", "-c", f'{mounts}exec "$@"', "sh", sys.executable, "-c", program]
    subprocess.run(words, cwd=tmp_path, check=True, timeout=60)
