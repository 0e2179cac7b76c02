"""A private MySQL server for tests: its own folder, and a free port on loopback."""

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.testing import eventually

__all__ = ("mysql_server",)


@contextlib.contextmanager
def mysql_server(program: str) -> Iterator[int]:
    """Run `mysqld` with the user `root`, who needs no password, and yield its port."""
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="fdn-mysql-") as folder, Path(folder, "log").open("wb") as log:
        command = [program, "--no-defaults", f"--datadir={folder}/data", *["--user=root"] * (os.geteuid() == 0)]
        command += ["--innodb-flush-log-at-trx-commit=0", "--performance-schema=OFF", "--skip-log-bin"]
        subprocess.run([*command, "--initialize-insecure"], stdout=log, stderr=log, check=True, timeout=300)
        command += ["--bind-address=127.0.0.1", f"--port={port}", f"--socket={folder}/socket", "--mysqlx=OFF"]
        with launch(command, stdout=log, stderr=log):
            eventually("MySQL answers", lambda: b"ready for connections" in Path(log.name).read_bytes(), 120)
            yield port
