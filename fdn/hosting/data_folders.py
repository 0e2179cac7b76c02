"""The data folders of a node that runs as a process: its default folder, and the check that a start hides no data.

    ./fdn-data/CLUSTER/NAME         a node with a name
    ./fdn-data/CLUSTER/port-7400    a node without a name, by the port in `bind`
    FOLDER/NAME-1, FOLDER/NAME-2    the workers of `fdn run --workers`

With `bind = "...:7400+"`, a process takes the first folder from `port-7400` upwards that no other process has claimed.
The port that it gets has no influence, so another project's node on port 7400 does not part it from its data.
A process that stops says so in its claim file. A new process waits for that folder, instead of taking the next one.
"""

import contextlib
import errno
import fcntl
import glob
import os
import time
from collections.abc import Callable, Collection, Sequence
from itertools import chain
from pathlib import Path
from typing import Final

from fdn.errors import ConfigError, Error
from fdn.runtime.membership.identity import IDENTITY_FILE, LOG_FOLDER, open_identity, store_files, stored_name
from fdn.settings import Settings
from fdn.settings.fields import TEMPORARY

__all__ = (
    "DEFAULT_FOLDER",
    "DEFAULT_ROOT",
    "announce_stop",
    "check_no_data_is_hidden",
    "default_folder",
    "holds_data",
    "is_stopped",
    "node_folders",
    "worker_folders",
)

DEFAULT_ROOT: Final = "fdn-data"
# The default folder that a supervisor, or the process before a restart, has chosen. An empty value means no disk.
DEFAULT_FOLDER: Final = "FDN_DEFAULT_FOLDER"
_USUAL_HOSTS: Final = ("127.0.0.1", "::1", "localhost")
_JOINED: Final = "joined"  # a marker file in a default folder, if the last start had seeds or discovery
_CONFIG_CACHE: Final = "config"  # the stem of the file that caches the live configuration
_LOG_STORES: Final = ("streams", "partitions")  # the stems of the stores that a node without a replica has too
_POLL_S: Final = 0.05
_claimed: Final[dict[Path, int]] = {}  # this process's folders, with the descriptors of their claim files
os.register_at_fork(after_in_child=_claimed.clear)


def default_folder(settings: Settings, root: Path, notify: Callable[[str], None]) -> str:
    """Create and claim the folder of a node whose settings state none. Return "" if the node gets no default folder.

    Args:
        settings: The node's settings.
        root: The absolute path of `./fdn-data`.
        notify: Called with a sentence that says where the node stores its data.

    Raises:
        ConfigError: The node would leave its data behind, or it holds data of a cluster that it does not join.
    """
    inherited = os.environ.pop(DEFAULT_FOLDER, None)
    if settings.data_dir == TEMPORARY or settings.stateless or inherited == "":
        return ""
    if settings.data_dir and not os.path.isdir(root):
        return ""
    if inherited and not settings.data_dir:
        with contextlib.suppress(OSError):
            _claim(Path(inherited))  # fails below a supervisor, which holds the claim
        return inherited
    name = settings.name or _name_of_key(settings.key_file)
    parent = root / _folder_name(settings.cluster)
    named = [_named_folder(parent, name)] if name else []
    by_port = [parent / it for it in _port_folders(settings)] if settings.bind_address.port else []
    if settings.data_dir or named:
        _check_nothing_is_left_behind(settings.data_dir or str(named[0]), name, named, by_port)
    folders = named or by_port
    if settings.data_dir or not folders:
        return ""
    try:
        _make_root(root)
        parent.mkdir(mode=0o700, exist_ok=True)
        # A supervisor that rereads its settings keeps its folder. If all are taken, the node's start reports that.
        claims = (it for it in folders if _claim_after_stop(it, settings, notify))
        folder = next(chain(_claimed.keys() & folders, claims), folders[0])
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        folder = folders[0]
        if not os.path.isdir(folder):  # the node's start refuses an existing folder that it cannot use
            notify(f"this node has no disk: {folder} cannot be made ({error.strerror}); set data_dir to give it one")
            return ""
    if folder in _claimed:
        with contextlib.suppress(OSError):  # the node's start reports a folder that it cannot write to
            _note_joining(folder, joins=settings.joins)
    notify(f"data is stored in {folder}; set data_dir to choose another folder")
    return str(folder)


def announce_stop() -> None:
    """Tell new processes that this one is about to release its default folder. A signal handler may call this."""
    for descriptor in _claimed.values():
        with contextlib.suppress(OSError):
            os.ftruncate(descriptor, 1)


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
        hidden = [] if others and holds_data(own[0]) else others
    elif any(stored_name(str(it)) for it in own):  # workers of another name belong to another command
        hidden = [it for it in others if _base_name(it.name) == _base_name(workers[0])]
    else:
        hidden = [*filter(is_stopped, others)]
    if hidden:
        raise _hidden_workers_error(data_dir, hidden, afresh)


def holds_data(folder: Path) -> bool:
    """Return whether a folder may hold the only copy of any data. What a node merely caches does not count."""
    files = store_files(folder)
    stems = {file.name.partition(".")[0] for file in files} - {_CONFIG_CACHE}
    if stems.difference(_LOG_STORES) or any(file.suffix == ".jsonl" for file in files):  # writes that were set aside
        return True
    return any(_holds_replica(folder / f"{stem}.db") for stem in stems)


def node_folders(data_dir: str) -> list[Path]:
    """Return the folders that have an identity: `data_dir` itself, and those of its workers."""
    return [Path(data_dir)] * bool(stored_name(data_dir)) + worker_folders(data_dir)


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
    except Error, OSError:
        return False
    return True


def _holds_replica(store: Path) -> bool:
    """Return whether a store of logs has a replica, or cannot be read."""
    import sqlite3  # imported late, because it would slow every start

    # Without a write-ahead log, `immutable` keeps SQLite from creating one.
    mode = "mode=ro" if os.path.exists(f"{store}-wal") else "immutable=1"
    try:
        with contextlib.closing(
            sqlite3.connect(f"{store.absolute().as_uri()}?{mode}", timeout=0, uri=True)
        ) as database:
            return database.execute("SELECT 1 FROM logs").fetchone() is not None
    except sqlite3.Error:
        return True


def _owner(folder: Path) -> str:
    """Return the name of a folder's node, or the `--name` of its workers; "" if there is none, or it is damaged."""
    with contextlib.suppress(Error):
        return stored_name(str(folder)) or next((_base_name(it.name) for it in worker_folders(str(folder))), "")
    return ""


def _named_folder(parent: Path, name: str) -> Path:
    """Return the default folder of a node with a name. A node that is given its generated name keeps its folder."""
    folder = parent / _folder_name(name)
    if _owner(folder):
        return folder
    by_port = (parent / it for it in sorted(glob.glob("port-*", root_dir=parent)))
    return next((it for it in by_port if _owner(it) == name), folder)


def _check_nothing_is_left_behind(place: str, name: str, named: Sequence[Path], by_port: Sequence[Path]) -> None:
    """Refuse the first start in `place`, if the node's data is in the default folder that it had before.

    Args:
        place: The node's `data_dir`, or the default folder of its name.
        name: The node's name, or "".
        named: The default folder of that name, if there is a name.
        by_port: The default folders that the node would choose from without a name.
    """
    if node_folders(place):
        return
    former = next(chain(filter(_owner, named), (it for it in by_port if not _is_claimed(it))), None)
    if former is None or not (owner := _owner(former)) or _is_claimed(former):
        return
    nodes = node_folders(str(former))
    if any(map(holds_data, nodes)) and all(map(is_stopped, nodes)):
        steps = [f"name the node {owner}"] * (name not in ("", owner))
        steps += [f"move the files of that folder into {place}"] * (Path(place) not in named)
        raise ConfigError(
            f"{former} holds the data of the node {owner}, which this node would not serve from {place}",
            hint=f"to keep the data, {' and '.join(steps)}; to start afresh, move {former} aside; "
            "a further node needs another name and another port",
            key="data_dir",
        )


def _note_joining(folder: Path, *, joins: bool) -> None:
    """Note whether the node joins others. If it has joined before and runs alone, part it from that cluster.

    Without the Raft log, it would wait for the cluster for ever. A node that has never joined is a seed, and does wait.
    """
    marker = folder / _JOINED
    if joins:
        marker.touch(0o600)
        return
    if not marker.exists():
        return
    nodes = node_folders(str(folder))
    if not all(map(is_stopped, nodes)):  # a supervisor rereads its settings
        return
    if not any((it / LOG_FOLDER).exists() for it in nodes):
        if any(map(holds_data, nodes)):
            raise ConfigError(
                f"{folder} holds data of the cluster that this node has joined, and the node is to run alone",
                hint=f"join that cluster again; to start afresh, move {folder} aside",
                key="join",
            )
        for node in nodes:
            for file in (*store_files(node), node / IDENTITY_FILE):
                file.unlink()
    marker.unlink()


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


def _claim_file(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}+claim")


def _is_claimed(folder: Path) -> bool:
    """Return whether a process has reserved a folder. The test reserves nothing, so it disturbs no other start."""
    if folder in _claimed:  # closing the file would end this process's claim
        return True
    try:
        with _claim_file(folder).open("rb") as file:
            os.lockf(file.fileno(), os.F_TEST, 0)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    return False


def _claim_after_stop(folder: Path, settings: Settings, notify: Callable[[str], None]) -> bool:
    """Do `_claim`, but wait for a process that has announced its stop.

    Raises:
        ConfigError: That process has not ended in the time that a stop may take.
    """
    for count in range(round((settings.drain_timeout_s + 3 * settings.stop_timeout_s) / _POLL_S)):
        if (is_claimed := _claim(folder)) or not _claim_file(folder).stat().st_size:
            return is_claimed
        if not count:
            notify(f"waiting for the node that stops in {folder}")
        time.sleep(_POLL_S)
    raise ConfigError(
        f"the node that stops in {folder} still runs", hint="start again when its process has ended", key="data_dir"
    )


def _claim(folder: Path) -> bool:
    """Reserve a folder until this process ends. Return false if another process has reserved it.

    The node locks its folder too, but only while it runs, and a supervisor runs no node. Unlike `flock`, `lockf` does
    not pass to forked children, which may outlive a killed node.
    """
    descriptor = os.open(_claim_file(folder), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.ftruncate(descriptor, 0)  # the former process's `announce_stop`
    except OSError as error:
        os.close(descriptor)
        if error.errno in (errno.EACCES, errno.EAGAIN):
            return False
        raise
    _claimed[folder] = descriptor
    return True
