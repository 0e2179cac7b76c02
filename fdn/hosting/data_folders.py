"""The data folders of a node that runs as a process: its default folder, and the check that a start hides no data.

    ./fdn-data/CLUSTER/NAME         a node with a name
    ./fdn-data/CLUSTER/port-7400    a node without a name, by the port in `bind`
    FOLDER/NAME-1, FOLDER/NAME-2    the workers of `fdn run --workers`

With `bind = "...:7400+"`, a process takes the first folder from `port-7400` upwards that no other process has claimed.
The port that it gets has no influence, so another project's node on port 7400 does not part it from its data.
"""

import contextlib
import errno
import fcntl
import glob
import os
from collections.abc import Callable, Collection, Sequence
from itertools import chain
from pathlib import Path
from typing import Final

from fdn.errors import ConfigError, Error
from fdn.runtime.membership.identity import holds_data, open_identity, stored_name
from fdn.settings import Settings
from fdn.settings.fields import TEMPORARY

__all__ = (
    "DEFAULT_FOLDER",
    "DEFAULT_ROOT",
    "check_no_data_is_hidden",
    "default_folder",
    "is_stopped",
    "worker_folders",
)

DEFAULT_ROOT: Final = "fdn-data"
# The default folder that a supervisor, or the process before a restart, has chosen. An empty value means no disk.
DEFAULT_FOLDER: Final = "FDN_DEFAULT_FOLDER"
_USUAL_HOSTS: Final = ("127.0.0.1", "::1", "localhost")
_claimed: Final[set[Path]] = set()  # by this process
os.register_at_fork(after_in_child=_claimed.clear)


def default_folder(settings: Settings, root: Path, notify: Callable[[str], None]) -> str:
    """Create and claim the folder of a node whose settings state none. Return "" if the node gets no default folder.

    Args:
        settings: The node's settings.
        root: The absolute path of `./fdn-data`.
        notify: Called with a sentence that says where the node stores its data.
    """
    inherited = os.environ.pop(DEFAULT_FOLDER, None)
    if settings.data_dir or settings.stateless or inherited == "":
        return ""
    if inherited:
        with contextlib.suppress(OSError):
            _claim(Path(inherited))  # fails below a supervisor, which holds the claim
        return inherited
    name = settings.name or _name_of_key(settings.key_file)
    if not name and not settings.bind_address.port:
        return ""
    parent = root / _folder_name(settings.cluster)
    folders = [parent / it for it in ([_folder_name(name)] if name else _port_folders(settings))]
    try:
        _make_root(root)
        parent.mkdir(mode=0o700, exist_ok=True)
        # A supervisor that rereads its settings keeps its folder. If all are taken, the node's start reports that.
        folder = next(chain(_claimed.intersection(folders), filter(_claim, folders)), folders[0])
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        folder = folders[0]
        if not os.path.isdir(folder):  # the node's start refuses an existing folder that it cannot use
            notify(f"this node has no disk: {folder} cannot be made ({error.strerror}); set data_dir to give it one")
            return ""
    notify(f"data is stored in {folder}; set data_dir to choose another folder")
    return str(folder)


def check_no_data_is_hidden(data_dir: str, workers: Sequence[str] = ()) -> None:
    """Refuse a start that would leave data in `data_dir` unserved, because the number or names of its nodes differ.

    Args:
        data_dir: The command's folder.
        workers: The names of the command's workers, which use subfolders. Empty for a single node.

    Raises:
        ConfigError: The folder holds the data of a node that the command does not start.
    """
    if data_dir in ("", TEMPORARY):
        return
    own = [Path(data_dir, name) for name in workers] or [Path(data_dir)]
    others = [it for it in worker_folders(data_dir) if it not in own and holds_data(it)]
    afresh = f"to start afresh, move {data_dir} aside, or name another data_dir"
    if workers and holds_data(Path(data_dir)) and not any(map(holds_data, own)):
        raise ConfigError(
            f"{data_dir} holds the data of the node {stored_name(data_dir)}, which workers would not serve",
            hint=f"leave out --workers, or back the node up and restore into the workers; {afresh}",
            key="data_dir",
        )
    if not workers:
        hidden = [] if holds_data(own[0]) else others
    elif any(stored_name(str(it)) for it in own):  # workers of another name belong to another command
        hidden = [it for it in others if _base_name(it.name) == _base_name(workers[0])]
    else:
        hidden = [*filter(is_stopped, others)]
    if hidden:
        raise _hidden_workers_error(data_dir, hidden, afresh)


def worker_folders(data_dir: str) -> list[Path]:
    """Return the subfolders that belong to workers, the most recently changed first."""
    found: dict[Path, float] = {}
    # `glob.glob` takes an unreadable folder for an empty one.
    for name in glob.glob("*-[0-9]*", root_dir=data_dir) if data_dir else ():
        folder = Path(data_dir, name)
        with contextlib.suppress(Error, OSError):
            if name.rpartition("-")[2].isdecimal() and stored_name(str(folder)) == name:
                found[folder] = folder.stat().st_mtime
    return sorted(found, key=found.__getitem__, reverse=True)


def is_stopped(folder: Path) -> bool:
    """Return whether this is the folder of a node that does not run."""
    try:
        open_identity(str(folder)).release()
    except (Error, OSError):
        return False
    return True


def _hidden_workers_error(data_dir: str, hidden: Collection[Path], afresh: str) -> ConfigError:
    names = sorted(it.name for it in hidden)
    base = _base_name(names[0])
    count = max(int(it.name.rpartition("-")[2]) for it in worker_folders(data_dir) if _base_name(it.name) == base)
    return ConfigError(
        f"{data_dir} holds the data of workers that this command does not start: {', '.join(names)}",
        hint=f"run the workers {base}-1 to {base}-{count} with --workers {count}; "
        f"to run fewer, `fdn retire` the others, and move their folders aside; {afresh}",
        key="data_dir",
    )


def _base_name(worker: str) -> str:
    return worker.rpartition("-")[0]


def _name_of_key(key_file: str) -> str:
    if not key_file:
        return ""
    from fdn.keys.key_files import read_key  # imported late, because most nodes on one machine have no keys

    return read_key(key_file).entry.name


def _folder_name(name: str) -> str:
    return name if name.strip(".") else f"+{name}"  # ".." is a valid name of a node or cluster


def _port_folders(settings: Settings) -> list[str]:
    """Return the folders that a node without a name may take, in order."""
    bind = settings.bind_address
    # Nodes on 127.0.0.2 and 127.0.0.3 can share a port. Any other change of the host keeps the folder.
    host = f"@{bind.base.host}" if bind.base.is_loopback and bind.base.host not in _USUAL_HOSTS else ""
    return [f"port-{port}{host}" for port in bind.base_ports]


def _make_root(root: Path) -> None:
    root.mkdir(mode=0o700, exist_ok=True)
    with contextlib.suppress(FileExistsError), (root / ".gitignore").open("x") as file:
        file.write("*\n")


def _claim(folder: Path) -> bool:
    """Reserve a folder until this process ends. Return false if another process has reserved it.

    The node locks its folder too, but only while it runs, and a supervisor runs no node. Unlike `flock`, `lockf` does
    not pass to forked children, which may outlive a killed node.
    """
    descriptor = os.open(folder.with_name(f"{folder.name}+claim"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if error.errno in (errno.EACCES, errno.EAGAIN):
            return False
        raise
    _claimed.add(folder)
    return True
