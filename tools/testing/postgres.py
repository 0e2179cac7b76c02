"""A private PostgreSQL server for tests and soaks: its own folder, and a free port on loopback."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Final, Self

import psutil
import psycopg

from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from fdn.testing import eventually
from tools.testing import components

__all__ = ("Postgres", "missing_postgres")

_ROOT: Final = Path(__file__).parents[2]
_USER: Final = "nobody"  # PostgreSQL refuses to run as root


def missing_postgres() -> str:
    """Return why no server can run, or an empty text."""
    return components.missing_program("postgres", _ROOT)


class Postgres:
    """A server with the user `test`, who needs no password. Use it in `with`.

    Attributes:
        url: The address for `psycopg.connect`.
    """

    def __init__(self) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="fdn-postgres-"))
        self._programs = Path(components.program("postgres", _ROOT)).resolve().parent
        self._how: dict[str, Any] = {"cwd": self._folder, "stdin": subprocess.DEVNULL}
        self._process: subprocess.Popen[Any] | None = None
        self.port = free_port()
        self.url = f"postgresql://test@127.0.0.1:{self.port}/postgres"

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self.__exit__)
            if os.geteuid() == 0:
                self._give_up_root()
            options = ["--username=test", "--auth=trust", "--no-sync", "--no-locale", "--encoding=UTF8", "data"]
            subprocess.run([self._programs / "initdb", *options], capture_output=True, check=True, **self._how)
            self.start()
            on_failure.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill()
        shutil.rmtree(self._folder, ignore_errors=True)

    def start(self) -> None:
        """Start the server, and wait for the end of its recovery. Without `fsync`, a commit still survives `kill`."""
        settings = ["listen_addresses=127.0.0.1", "unix_socket_directories=", "fsync=off", "jit=off"]
        settings += ["shared_buffers=16MB", "dynamic_shared_memory_type=mmap"]
        command = [f"{self._programs}/postgres", "-D", "data", "-p", str(self.port), *(f"--{it}" for it in settings)]
        self._process = launch(command, log=self._folder / "log", **self._how)
        eventually("PostgreSQL answers", self._answers, 60)

    def kill(self, *, is_crash: bool = False) -> None:
        """End the server without a checkpoint. A crash sends SIGKILL to each process, and needs a later `start`."""
        if (process := self._process) is None or process.poll() is not None:
            return
        if is_crash:
            process.send_signal(signal.SIGSTOP)  # so that it forks no further child
            children = psutil.Process(process.pid).children()
            for child in children:
                child.kill()
            eventually("the server's children end", lambda: all(it.status() == "zombie" for it in children), 60)
        process.send_signal(signal.SIGKILL if is_crash else signal.SIGQUIT)
        process.wait(60)

    def ask(self, query: str, *values: Any) -> list[tuple[Any, ...]]:
        """Run a statement on a new connection, and return its rows."""
        with psycopg.connect(self.url, autocommit=True, connect_timeout=20) as connection:
            cursor = connection.execute(query, values or None)
            return cursor.fetchall() if cursor.description else []

    def django_database(self) -> dict[str, Any]:
        """Return an entry of Django's `DATABASES`."""
        address = {"HOST": "127.0.0.1", "PORT": self.port}
        return {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "test", **address}

    def _give_up_root(self) -> None:
        if not all(folder.stat().st_mode & 0o001 for folder in self._programs.parents):  # a checkout in /root, say
            self._programs = shutil.copytree(self._programs.parent, self._folder / "programs", symlinks=True) / "bin"
        shutil.chown(self._folder, _USER)
        self._how |= {"user": _USER, "extra_groups": []}

    def _answers(self) -> bool:
        assert self._process is not None
        if self._process.poll() is not None:
            raise AssertionError(f"PostgreSQL has ended: {(self._folder / 'log').read_text()[-1000:]}")
        try:
            return bool(self.ask("SELECT 1"))
        except psycopg.OperationalError:
            return False
