"""Fetches a model's weights for this node, and offers them to other nodes.

The sources are, in order: a local path, another node, the model hub, and this node's cache. Between nodes, each file
travels as a blob. For a repository of the hub, the other nodes ask the first node in rank order to download it, so the
cluster normally downloads it once.

A node that has the declared path is a *holder*. A node with a copy compares it with a holder's files when that holder
loads them, and replaces a copy that differs. A copy that was made while no holder ran is compared with the first one.
"""

import asyncio
import contextlib
import contextvars
import fnmatch
import json
import logging
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Final

import blake3

from fdn.consensus.storage.files import replace_file
from fdn.errors import Conflict, Corrupt, Error, NotFound
from fdn.messages.blob import Blob
from fdn.messages.blob_reference import Reference
from fdn.scopes.background import cancel_all, start_task
from fdn.services.models import hub
from fdn.services.models.declaration import DeclaredModel, WeightSource
from fdn.services.models.placement import STATES, ReplicaPlacement
from fdn.services.models.requests import WeightFiles, WeightsRequest
from fdn.settings.path_checks import folder_fault
from fdn.system_requests.retry import with_retries
from fdn.transports.offload import OnDemandExecutor, offload

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel

__all__ = ("ModelWeights",)

_log = logging.getLogger(__name__)
_DOWNLOADS: Final = OnDemandExecutor("fdn-model-hub", 4, daemon=True)  # a download must not delay the exit
_POLL_S: Final = 0.25
_PEERS_MAX: Final = 64
_COMPARE_RETRY_S: Final = 30.0
_SAMPLE_BYTES: Final = 16 * 1024

_Listing = dict[str, tuple[int, int, int]]  # each file's size, time of modification and inode, by relative path


class ModelWeights:
    """Finds one version's weights for this node, and offers them to other nodes.

    Args:
        peers: Returns the nodes that declare this version, in rank order.

    Attributes:
        origin: Where the weights came from: `folder`, `hub`, `cache`, another node's name, or empty.
        revision: The value of `ReplicaPlacement.revision` for this node.
        loaded_id: The value of `ReplicaPlacement.weights_id` for this node.
    """

    def __init__(
        self,
        model: DeclaredModel,
        source: WeightSource,
        kernel: "Kernel",
        peers: Callable[[], Sequence[ReplicaPlacement]],
    ) -> None:
        self.origin = ""
        # For a model with a version, where the declared path led when this node first found it.
        self._pinned: Path | None = None
        self._model, self._source, self._kernel, self._peers = model, source, kernel, peers
        # A peer's weights are used only if it declares the same source and patterns.
        self._identity = [source.text, *source.files]
        self._settings = kernel.settings.section("models")
        self._cache: Path = self._settings.cache_folder()
        key = blake3.blake3(json.dumps([model.name, model.version, *self._identity]).encode()).hexdigest(16)
        self._manifest = self._cache / ".copies" / f"{key}.json"  # names the last cached copy and its digests
        self._path: Path | None = None
        self._digests: dict[Path, bytes] = {}  # the expected digest of each file of `_path`
        self._downloading: asyncio.Future[Path] | None = None
        self._hashing: asyncio.Future[None] | None = None
        self._offered: tuple[_Listing, dict[str, Blob]] = ({}, {})
        self.revision = int(self._declared_path() is not None)
        self.loaded_id = 0
        self._loaded_listing: _Listing = {}
        # samples of the declared path's files: for the last load, and for the last load that is known to have succeeded
        self._samples: dict[str, bytes] = {}
        self._good_samples: dict[str, bytes] = {}
        # the node and revision of the holders that the copy need not be compared with; empty if it has met no holder
        self._compared: set[tuple[str, int]] = set()
        self._following: asyncio.Future[None] | None = None
        self._lock = asyncio.Lock()  # held while `_path` is replaced

    async def fetch(self, is_retry: bool) -> Path:
        """Return the local file or folder with the weights.

        With `is_retry`, the last copy is not reused without asking the sources again, because they may have been
        repaired.

        Raises:
            NotFound: No path, node, hub or cache has the weights.
            Conflict: The files differ from those that a running node has loaded for the model's version.
        """
        async with self._lock:
            if is_retry:
                self._path, self._digests = None, {}
                self._pinned = self._pinned if self._good_samples else None
            self._verify({file: await offload(_digest, file) for file in self._digests})
            if (path := self._local_path()) is None:
                self.revision = 0
                return await self._fetch_copy()
            if not (listing := await offload(_listing, path, self._source.files)):
                raise self._no_files(path)
            if path != self._path and listing != self._loaded_listing:
                try:
                    self._samples = await self._checked_samples(path, listing)
                except Conflict:
                    self._pinned = None  # the next try follows the link again
                    raise
                self._loaded_listing = listing
                self.revision += 1
            self._check_peers(self._samples)
            return path

    def on_loaded(self) -> None:
        """Note that the last fetched weights have loaded, so that the model's version keeps them."""
        self._good_samples = self._samples
        self.loaded_id = self.loaded_id or _id_of(self._samples)

    def follow_source(self, on_replaced: Callable[[], None]) -> None:
        """Begin to compare this node's copy with a holder's files, if that is due.

        If two holders have loaded different files at the same time, the later one in rank order gives up its own.
        """
        first_id = next((it.weights_id for it in self._peers() if it.weights_id), 0) if self.loaded_id else 0
        if first_id not in (0, self.loaded_id):
            self.loaded_id = 0
            self._good_samples = {}
            on_replaced()
        is_busy = self._lock.locked() or (self._following is not None and not self._following.done())
        if not is_busy and (holder := self._holder_to_compare()) is not None:
            following = self._follow(holder, on_replaced)
            self._following = start_task(following, self._kernel.loop, context=contextvars.Context())

    async def _fetch_copy(self) -> Path:
        """Return the weights from another node, the hub or the cache."""
        me, peers = self._kernel.identity.node, self._peers()
        self._compared = set()
        likely = sorted((it for it in peers if it.node != me), key=lambda it: STATES.index(it.state))
        # Each source is a node, and whether to ask it to download the weights from the hub.
        sources = [(it.node, False) for it in likely[:_PEERS_MAX]]
        if self._source.repository and peers and peers[0].node != me:
            sources.append((peers[0].node, True))
        for node, download in sources:
            try:
                if (offer := await self._request_offer(node, download)).files:
                    self._path = await self._copy(node, offer)
                    self._compared = _holders(peers)
                    return self._path
            except Error as error:
                _log.warning("the weights of model %s did not come from node %s: %s", self._model.name, node, error)
        try:
            if self._source.repository:
                return await asyncio.shield(self._download())
            message = f"the weights {self._source.path} do not exist, and no other node has them"
            raise NotFound(message, hint='check the path; for the model hub, write "hf:NAME"')
        except Error:
            if (cached := await offload(self._cached)) is None:
                raise
        self.origin = "cache"
        self._path, self._digests = cached
        return cached[0]

    def path_faults(self) -> dict[str, str]:
        """Return why a cache that these weights need is unusable, by setting. It blocks."""
        source = self._source
        if source.path is not None and os.path.exists(source.path):
            return {}
        if source.repository:  # if it cannot cache a peer's copy, the node uses the hub
            return {"HF_HOME": hub.cache_fault(source.repository)}
        return {"models.cache_dir": folder_fault(self._cache)}

    async def offer(self, request: WeightsRequest) -> WeightFiles:
        """Serve another node's request for the weights. The reply is pending while they are downloaded or hashed."""
        if request.source != self._identity or self._holder_to_compare() is not None:  # the copy may be outdated
            return WeightFiles()
        if (path := self._local_path()) is None:
            if request.download and self._source.repository:
                self._download()
            return WeightFiles(is_pending=self._downloading is not None and not self._downloading.done())
        listing = await offload(_listing, path, self._source.files)
        if path != self._path and listing != self._loaded_listing:
            await self._checked_samples(path, listing)
        elif path != self._path:
            self._check_peers(self._samples)
        while self._offered[0] != listing:  # a task that was started earlier may have hashed older files
            if self._hashing is None:
                hashing = self._hash(path, listing)
                self._hashing = start_task(hashing, self._kernel.loop, context=contextvars.Context())
            task = self._hashing
            # The first set holds the finished tasks. While the hashing lasts, the requester polls again.
            if not (await asyncio.wait([task], timeout=_POLL_S))[0]:
                return WeightFiles(is_pending=True)
            if self._hashing is task:
                self._hashing = None
            task.result()
        found = {path if path.is_file() else path / name: it.reference.id for name, it in self._offered[1].items()}
        if path == self._path and not self._verify(found):
            return WeightFiles()
        files = {self._offered_name(path, name): blob.reference for name, blob in self._offered[1].items()}
        return WeightFiles(files, path.is_file())

    async def close(self) -> None:
        """Abandon a download, and end the hashing and the comparing."""
        await cancel_all(self._downloading, self._hashing, self._following)

    def _local_path(self) -> Path | None:
        """Return the path of the weights if this node has them already, or None."""
        if (path := self._declared_path()) is not None:
            self.origin = "folder"
            return path
        return self._path if self._path is not None and self._path.exists() else None

    def _declared_path(self) -> Path | None:
        """Return the declared path if it exists. A version keeps the target of a link that has moved."""
        if (path := self._source.path) is None:
            return None
        target = Path(os.path.realpath(path))
        if self._pinned not in (None, target) and os.path.exists(self._pinned):
            return self._pinned
        if not os.path.exists(path):
            return None
        self._pinned = target if self._model.version else None
        return path

    def _offered_name(self, path: Path, name: str) -> str:
        """Return a file's name for other nodes. A single file has its declared name, also behind a moved link."""
        return self._source.path.name if self._source.path and path == self._pinned and path.is_file() else name

    async def _checked_samples(self, path: Path, listing: _Listing) -> dict[str, bytes]:
        """Return samples of the declared path's files. Raise `Conflict` if this version has loaded other files."""
        if not self._model.version:
            return {}
        found = await offload(_samples, path, listing)
        samples = {self._offered_name(path, name): sample for name, sample in found.items()}
        if changed := [name for name, sample in self._good_samples.items() if samples.get(name) != sample]:
            raise Conflict(
                f"{changed[0]} has changed in {self._source.text} since version {self._model.version!r} was loaded",
                hint="restore the file, or declare the new weights with a new version=",
            )
        self._check_peers(samples)
        return samples

    def _check_peers(self, samples: dict[str, bytes]) -> None:
        """Before this version's first load, raise `Conflict` if another node has loaded other files for it."""
        if self.loaded_id or not (own_id := _id_of(samples)):
            return
        for peer in self._peers():
            if peer.weights_id not in (0, own_id) and peer.node != self._kernel.identity.node:
                raise Conflict(
                    f"node {peer.node} has loaded other weights than {self._source.text} "
                    f"as version {self._model.version!r}",
                    hint="give both nodes the same files, or declare the new weights with a new version=",
                )

    def _verify(self, digests: dict[Path, bytes]) -> bool:
        """Return whether the copy in the cache is intact. Forget a damaged copy, so that the next load fetches it."""
        damaged = [file for file, digest in self._digests.items() if digests.get(file) != digest]
        if damaged:
            _log.warning("the cached weights of model %s are damaged or missing: %s", self._model.name, damaged[0])
            self._path, self._digests = None, {}
        return not damaged

    def _no_files(self, where: object) -> NotFound:
        matching = f" that matches {', '.join(self._source.files)}" if self._source.files else ""
        return NotFound(f"{where} has no file{matching}", hint="check weights= and files=")

    async def _hash(self, path: Path, listing: _Listing) -> None:
        """Release the blob of each file that has changed, then make a blob of each file that has none."""
        listed, blobs = self._offered
        for name in [name for name in listed if listed[name] != listing.get(name)]:
            del listed[name]
            blobs.pop(name).release()
        is_file = await offload(path.is_file)
        for name in [name for name in listing if name not in listed]:
            blobs[name] = await self._kernel.blobs.make(path if is_file else path / name)
            listed[name] = listing[name]

    # -- from the hub

    def _download(self) -> "asyncio.Future[Path]":
        """Start the download from the hub on a thread, unless one is running. Return its future."""
        if self._downloading is None or self._downloading.done():
            self._downloading = self._kernel.loop.run_in_executor(_DOWNLOADS, self._snapshot)
            # Retrieve the exception: nothing awaits a download that a peer has requested.
            self._downloading.add_done_callback(lambda it: it.cancelled() or it.exception())
        return self._downloading

    def _snapshot(self) -> Path:
        source = self._source
        path = hub.download(source, lambda it: _listing(it, source.files))
        if not (names := _listing(path, source.files)):
            raise self._no_files(source.repository)
        self._digests = {path / name: _digest(path / name) for name in names}
        self._path, self.origin = path, "hub"
        return path

    # -- from another node

    def _holder_to_compare(self) -> ReplicaPlacement | None:
        """Return a holder whose files may differ from this node's copy, or None."""
        if self._path is None or self.origin in ("folder", "hub"):
            return None
        # A copy that has met a holder gives way only to files that have loaded.
        states = ("loaded",) if self._compared else ("loaded", "leaving", "unloaded")
        holders = (it for it in self._peers() if it.revision and it.state in states)
        return next((it for it in holders if (it.node, it.revision) not in self._compared), None)

    async def _follow(self, holder: ReplicaPlacement, on_replaced: Callable[[], None]) -> None:
        """Replace the copy if the holder's files differ. After a failure, let a later tick try again."""
        before = self._compared
        compared = (before & _holders(self._peers())) | {(holder.node, holder.revision)}
        try:
            async with self._lock:
                offer = await self._request_offer(holder.node, False)
                if offer.files and not (self._path and self._path.is_relative_to(self._folder_of(offer))):
                    self._path = await self._copy(holder.node, offer)
                    _log.info("model %s takes the changed weights of node %s", self._model.name, holder.node)
                    on_replaced()
                self._compared = compared
        except (Error, OSError) as error:
            _log.warning("the weights of model %s did not come from node %s: %s", self._model.name, holder.node, error)
            self._compared = compared  # meanwhile the copy is offered
            await asyncio.sleep(_COMPARE_RETRY_S)
            self._compared = before

    async def _request_offer(self, node: str, download: bool) -> WeightFiles:
        """Request the weights from a node, and poll while its reply is pending."""
        while True:
            request = WeightsRequest(self._model.name, self._model.version, self._identity, download)
            offer: WeightFiles = await self._kernel.node.call(
                f"fdn.replica.weights@{node}", request, returns=WeightFiles
            )
            if not offer.is_pending:
                return offer
            download = False  # do not restart a download that has failed
            await asyncio.sleep(_POLL_S)

    def _folder_of(self, offer: WeightFiles) -> Path:
        """Return the cache's folder for the offered files, which is named by their digest."""
        digest = blake3.blake3(b"".join(name.encode() + b"\0" + it.id for name, it in sorted(offer.files.items())))
        return self._cache / self._model.name / digest.hexdigest(16)

    async def _copy(self, node: str, offer: WeightFiles) -> Path:
        """Copy the offered files into the cache, and evict old copies."""
        folder, origin = self._folder_of(offer), "cache"
        for name, reference in offer.files.items():
            parts = PurePosixPath(name).parts
            if not parts or ".." in parts or name.startswith("/") or "\0" in name:
                raise Corrupt(f"node {node} offers a file named {name!r}", hint="expected a relative path")
            if await self._save(reference, folder / name):
                # The node's name, which is its id without the suffix.
                origin = node.rpartition("-")[0]
        await offload(_keep_newest, folder, self._settings.cached_max)
        self.origin, self._digests = origin, {folder / name: it.id for name, it in offer.files.items()}
        path = folder / next(iter(offer.files)) if offer.is_file else folder
        await offload(self._write_manifest, path, self._digests)
        return path

    def _write_manifest(self, path: Path, digests: dict[Path, bytes]) -> None:
        """Record the copy, and drop the records of deleted copies."""
        files = {os.path.relpath(file, self._cache): digest.hex() for file, digest in digests.items()}
        record = json.dumps({"path": os.path.relpath(path, self._cache), "files": files}).encode()
        with contextlib.suppress(OSError, ValueError, KeyError):  # other nodes on this machine share the cache
            self._manifest.parent.mkdir(exist_ok=True)
            replace_file(self._manifest, record)
            for other in self._manifest.parent.glob("*.json"):
                if not (self._cache / json.loads(other.read_bytes())["path"]).exists():
                    other.unlink()

    def _cached(self) -> tuple[Path, dict[Path, bytes]] | None:
        """Return the recorded copy with its digests, if every file is intact."""
        with contextlib.suppress(OSError, ValueError, KeyError):
            record = json.loads(self._manifest.read_bytes())
            digests = {self._cache / name: bytes.fromhex(it) for name, it in record["files"].items()}
            if all(_digest(file) == digest for file, digest in digests.items()):
                return self._cache / record["path"], digests
        return None

    async def _save(self, reference: Reference, path: Path) -> bool:
        """Store one file in the cache, and return whether it had to be transferred."""
        path.parent.mkdir(parents=True, exist_ok=True)

        async def attempt() -> bool:
            if is_missing := await offload(_digest, path) != reference.id:
                await Blob(reference, self._kernel.blobs).save(path)
            return is_missing

        # A local conflict means that another node of this machine is saving the file.
        return await with_retries(attempt, _POLL_S, when=lambda error: isinstance(error, Conflict) and not error.node)


def _holders(peers: Iterable[ReplicaPlacement]) -> set[tuple[str, int]]:
    return {(it.node, it.revision) for it in peers if it.revision}


def _id_of(samples: dict[str, bytes]) -> int:
    """Return a number for the files' contents, or 0 without samples. A label is read as a float, so it has 48 bits."""
    return int.from_bytes(blake3.blake3(b"".join(sorted(samples.values()))).digest(6)) if samples else 0


def _samples(path: Path, listing: _Listing) -> dict[str, bytes]:
    """Return a digest of each file's size, start, middle and end. Reading whole files would delay the load."""
    samples = {}
    for name, (size, *_) in listing.items():
        with contextlib.suppress(OSError), open(path if path.is_file() else path / name, "rb") as file:
            offsets = (0, size // 2, max(size - _SAMPLE_BYTES, 0))
            parts = [os.pread(file.fileno(), _SAMPLE_BYTES, offset) for offset in offsets]
            samples[name] = blake3.blake3(b"".join([b"%d\0" % size, *parts])).digest()
    return samples


def _listing(path: Path, patterns: Iterable[str]) -> _Listing:
    """List the files that match the patterns. Hidden files and folders are left out."""
    found = {path.name: path} if path.is_file() else {}
    for file in _files_below(path, ()):
        name = file.relative_to(path).as_posix()
        # The string `*` iterates as the one pattern that matches every file.
        if any(fnmatch.fnmatchcase(name, it + "*" if it.endswith("/") else it) for it in patterns or "*"):
            found[name] = file
    stats = {name: file.stat() for name, file in sorted(found.items())}
    return {name: (it.st_size, it.st_mtime_ns, it.st_ino) for name, it in stats.items()}


def _files_below(folder: Path, above: tuple[Path, ...]) -> Iterator[Path]:
    """Yield the visible files below a folder. Symbolic links are followed, unless they form a cycle."""
    real = Path(os.path.realpath(folder))
    if not any(it.is_relative_to(real) for it in above):
        _, folders, names = next(os.walk(folder), ("", [], []))
        yield from (folder / it for it in names if not it.startswith(".") and (folder / it).is_file())
        for name in (it for it in folders if not it.startswith(".")):
            yield from _files_below(folder / name, (*above, real))


def _digest(path: Path) -> bytes:
    return blake3.blake3().update_mmap(path).digest() if path.exists() else b""


def _keep_newest(folder: Path, count: int) -> None:
    """Mark `folder` as used, and delete its least recently used siblings until `count` folders remain."""
    os.utime(folder)
    with contextlib.suppress(OSError):  # other nodes on this machine evict too
        others = sorted((it for it in folder.parent.iterdir() if it != folder), key=lambda it: -it.stat().st_mtime)
        for old in others[count - 1 :]:
            shutil.rmtree(old)
