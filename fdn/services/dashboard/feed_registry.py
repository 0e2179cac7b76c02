"""The tables of the dashboard's feeds and operator actions, and the static files for the browser.

Each table joins the dashboard's own entries with those of every part's `page` module. A feed or an action reaches the
cluster only through system requests.
"""

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final

from fdn.parts import PARTS, resolve
from fdn.services.dashboard.details import coordination_feeds, debug_feeds, member_feeds
from fdn.services.dashboard.details.queries import Parameters, SystemRequester
from fdn.values.pinned_release import RELEASE

__all__ = ("ACTIONS", "FEEDS", "browser_files")

_PAGES: Final = [part.page for part in PARTS if part.page]

FEEDS: Final[dict[str, Callable[[SystemRequester, Parameters], Awaitable[dict[str, Any]]]]] = {
    "service": member_feeds.service,
    "node": member_feeds.node,
    "node_history": member_feeds.node_history,
    "topology": member_feeds.topology,
    "channels": member_feeds.channels,
    "stacks": debug_feeds.stacks,
    "logs": debug_feeds.logs,
    "consensus": coordination_feeds.consensus,
    "claims": coordination_feeds.claims,
    "queue_history": coordination_feeds.queue_history,
    "lock_history": coordination_feeds.lock_history,
    "keys": coordination_feeds.keys,
    "key": coordination_feeds.key,
    **{name: feed for page in _PAGES for name, feed in resolve(f"{page}:FEEDS").items()},
}
ACTIONS: Final[dict[str, Callable[[SystemRequester, Mapping[str, Any]], Awaitable[Any]]]] = {
    "kv.put": coordination_feeds.put,
    "kv.delete": coordination_feeds.delete,
    "claim.revoke": coordination_feeds.revoke,
    "semaphore.resize": coordination_feeds.resize,
    **{name: action for page in _PAGES for name, action in resolve(f"{page}:ACTIONS").items()},
}


def browser_files() -> dict[str, bytes]:
    """Return the files of the dashboard and of the parts' pages, by name. `parts.js` exports the parts' modules."""
    added = {name: content for page in _PAGES for name, content in _static_files(resolve(f"{page}:__file__"))}
    files = dict(_static_files(__file__)) | added
    modules = [name for name in added if name.endswith(".js")]
    imports = "".join(f'import * as m{index} from "./{name}";\n' for index, name in enumerate(modules))
    names = ", ".join(f"m{index}" for index in range(len(modules)))
    return files | {"parts.js": f"{imports}export const partModules = () => [{names}];\n".encode()}


def _static_files(module_file: str) -> list[tuple[str, bytes]]:
    return sorted(RELEASE.files_in(str(Path(module_file).with_name("static"))).items())
