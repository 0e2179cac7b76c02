"""`node.config`, and the steps of a node's start that load the live configuration.

A *release* is one numbered version of the live configuration, and a *section* is a subclass of `fdn.Config`. The
*holder* is the node's `LocalConfig`, which has its current release in `tree.release`. The config *part* is the lazily
loaded feature that runs on the control plane's loop. `fdn.services.config` is imported only when the node or its
cluster uses the live configuration.
"""

import contextlib
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from fdn.assembly.builder import Assembly
from fdn.errors import Error
from fdn.scopes.background import start_task
from fdn.settings.fields import TEMPORARY

if TYPE_CHECKING:
    from fdn.services.config.api import LiveConfig
    from fdn.services.config.declaration import Config
    from fdn.services.config.local_config import LocalConfig
    from fdn.settings.config_file import LoadedSettings
    from fdn.verbs.port import NodePort

__all__ = ("NodeConfigMethods", "SectionHandles", "has_sections")

_log = logging.getLogger(__name__)
_C = TypeVar("_C", bound="Config")


def has_sections() -> bool:
    """Return whether this program may have subclasses of `fdn.Config`."""
    return "fdn.services.config.declaration" in sys.modules


class SectionHandles(dict[type, Any]):
    """A cache of `LiveConfig` handles by section class.

    After the first use, its `__getitem__` replaces the method `node.config`, so that a look-up runs no Python code.
    """

    def __init__(self, declare: Callable[[Any], Any]) -> None:
        self._declare = declare

    def __missing__(self, section: type) -> Any:
        return self.setdefault(section, self._declare(section))


class NodeConfigMethods(Assembly):
    """The methods of a node for the live configuration."""

    _port: "NodePort"  # provided by `NodeMembershipMethods`
    __slots__ = ("_configs", "_holders", "_is_joined", "_loaded")

    def config(self, section: type[_C], /) -> "LiveConfig[_C]":
        """Return a section of the live configuration: `node.config(Shop).now.timeout_s`. This method is thread-safe.

        Args:
            section: A subclass of `fdn.Config`.

        Raises:
            ConfigError: The class is invalid, or a file or variable does not fit it.
        """
        handle: LiveConfig[_C] = self._configs[section]
        # shadow this method, so that later calls are plain look-ups in `SectionHandles`
        vars(self)["config"] = self._configs.__getitem__
        return handle

    def _declare_config(self, section: type[_C]) -> "LiveConfig[_C]":
        """Register a section at its first use, and return its handle."""
        if self._guard.forked:
            raise Error("this section was not used before the fork", hint="call node.config(...) in the parent first")
        if self._state == "stopped":
            raise self._misuse_error()
        handle = self._config_holder().declare(section, self._port)
        if self._is_joined:
            self._notify_config_part("refresh")
            self._warn_of_defaults()
        return handle

    def _load_stored_config(self) -> None:
        """Apply the settings of the release that the data directory stores, before anything reads `settings`."""
        self._configs = SectionHandles(self._declare_config)
        self._holders: list[LocalConfig] = []  # created lazily; if two threads append one, only the first is used
        self._loaded: LoadedSettings | None = None  # set by `_set_loaded`
        # set by `_fetch_release`; a section that is declared afterwards triggers a refresh
        self._is_joined = False
        self._closers.append(self._close_config)
        if (file := self._config_file()) is not None and os.path.exists(file):
            # `own_settings` are fdn's settings, as opposed to the application's sections
            self.settings = self._config_holder().tree.own_settings.in_force

    def _set_loaded(self, loaded: "LoadedSettings") -> None:
        """Record the sources of a process's settings.

        Raises:
            ConfigError: A source misspells a name of the live configuration.
        """
        self._loaded = loaded
        if has_sections():
            from fdn.services.config.spelling import check_spelling

            values_file = self.settings.section("config").values_file
            check_spelling([Path(values_file)] if values_file else loaded.files, os.environ)

    def _config_file(self) -> Path | None:
        folder = self.settings.data_dir
        return None if folder in ("", TEMPORARY) else Path(folder, "config.json").absolute()

    def _config_holder(self) -> "LocalConfig":
        """Return the local state of the live configuration, and create it at the first use."""
        if not self._holders:
            from fdn.services.config.local_config import LocalConfig

            self._holders.append(LocalConfig(self._config_file(), self.settings, self._wall))
        holder = self._holders[0]
        if self._loaded is not None:
            holder.loaded, holder.tree.own_settings.origins = self._loaded, self._loaded.origins
        return holder

    async def _fetch_release(self) -> None:
        """Fetch the cluster's current release, before lifespans and handlers run."""
        if has_sections() and not (self._holders and self._holders[0].tree.release):
            # a node that is alone waits while members of its earlier cluster may still dial it
            await self._events.gate.redialled()
        self._is_joined = True
        # this node uses the live configuration, or some member has loaded the config part
        if self._holders or any("config" in parts for parts in self._view.parts.values()):
            await self._host.run((await self._parts.load("config")).catch_up())
        if self._holders:
            self._warn_of_defaults()

    def _warn_of_defaults(self) -> None:
        # cut off: the node expects other members, and has met none
        if self._events.gate.is_cut_off and not self._config_holder().tree.release:
            _log.warning("this node runs the defaults of its configuration, because it has not met its cluster")

    def _compare_version(self, service: str, version: str) -> None:
        """Start comparing a new version of a service with the running instances of its other versions."""
        if version and self._registry is not None:
            # skip the instances outside fdn (`external`) and the federated ones (`beyond`)
            instances = (it for it in self._registry.instances(service) if not (it.external or it.beyond))
            others = {it.node_name: it.version for it in instances if it.version not in ("", version)}
            if others and self.settings.section("config").deployment_watch_s:
                self._notify_config_part("watch_deployment", service, version, others)

    def _notify_config_part(self, method: str, *arguments: Any) -> None:
        """Call a method of the config part on the control plane's loop, without waiting.

        The part is loaded if necessary.
        """

        async def notify() -> None:
            with contextlib.suppress(Error):  # the node is stopping
                getattr(await self._parts.load("config"), method)(*arguments)

        # `keep` tracks the task, so that closing the node cancels it
        self._host.post(lambda: self._consensus.keep(start_task(notify())))

    async def _close_config(self) -> None:
        for holder in self._holders:
            holder.close()
