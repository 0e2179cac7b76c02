"""The tables of the dashboard's feeds and operator actions, and the static files for the browser.

Each table joins the dashboard's own entries with those of every part's `page` module. A feed or an action reaches the
cluster only through system requests.
"""

from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final

from fdn.parts import PARTS, resolve
from fdn.services.dashboard.details import debugging, members, store
from fdn.services.dashboard.details.queries import Parameters, SystemAsk

__all__ = ("ACTIONS", "FEEDS", "browser_files")

_PAGES: Final = [part.page for part in PARTS if part.page]

FEEDS: Final[dict[str, Callable[[SystemAsk, Parameters], Awaitable[dict[str, Any]]]]] = {
    "service": members.service,
    "node": members.node,
    "node_history": members.node_history,
    "topology": members.topology,
    "channels": members.channels,
    "stacks": debugging.stacks,
    "logs": debugging.logs,
    "consensus": store.consensus,
    "claims": store.claims,
    "queue_history": store.queue_history,
    "lock_history": store.lock_history,
    "keys": store.keys,
    "key": store.key,
    **{name: feed for page in _PAGES for name, feed in resolve(f"{page}:FEEDS").items()},
}
ACTIONS: Final[dict[str, Callable[[SystemAsk, Mapping[str, Any]], Awaitable[Any]]]] = {
    "kv.put": store.put,
    "kv.delete": store.delete,
    **{name: action for page in _PAGES for name, action in resolve(f"{page}:ACTIONS").items()},
}


def browser_files() -> dict[str, bytes]:
    """Return the files of the dashboard and of the parts' pages, by name. `parts.js` exports the parts' modules."""
    added = [
        path for page in _PAGES for path in sorted(Path(resolve(f"{page}:__file__")).with_name("static").iterdir())
    ]
    files = {path.name: path.read_bytes() for path in (*Path(__file__).parent.glob("static/*"), *added)}
    modules = [path.name for path in added if path.suffix == ".js"]
    imports = "".join(f'import * as m{index} from "./{name}";\n' for index, name in enumerate(modules))
    names = ", ".join(f"m{index}" for index in range(len(modules)))
    return files | {"parts.js": f"{imports}export const partModules = () => [{names}];\n".encode()}
