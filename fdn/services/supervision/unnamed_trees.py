"""Warns when each start of a node adds a copy of a permanent child, because `spawn` draws a new name each time."""

import collections
import contextlib
import re
from typing import Final

from fdn.errors import Error
from fdn.services.supervision.requests import ChildSpec, ListChildren
from fdn.system_requests.typed import Port
from fdn.values.imported_modules import imported
from fdn.warnings.work import CHILD_SPAWNED_AGAIN

__all__ = ("warn_of_earlier_copy",)

_NAMES_MAX: Final = 2000  # the names that a node keeps for each function; no list of trees is longer
_COMPARED_MAX: Final = 16
_TIMEOUT_S: Final = 2.0


async def warn_of_earlier_copy(port: Port, tree: ChildSpec) -> None:
    """At a node's first unnamed spawn of a function, warn if an equal child of another process runs."""
    # A client's request is an operator's act, and the client may lack the permission to list trees.
    if (ports := imported("fdn.verbs.port")) is None or not isinstance(port, ports.NodePort):
        return
    function = tree.children[0].function
    own = port.cached_handle((__name__, function), lambda _: collections.deque[str](maxlen=_NAMES_MAX))
    own.append(tree.name)
    if len(own) > 1:
        return
    with contextlib.suppress(Error):  # the spawn reports an outage
        listed = await port.send_request(ListChildren(), _TIMEOUT_S)
        live = [it.path for it in listed.children if it.state not in ("ended", "failed") and it.path not in own]
        for name in [it for it in live if re.fullmatch(rf"{re.escape(function)}-[0-9a-f]{{8}}", it)][:_COMPARED_MAX]:
            other = (await port.send_request(ListChildren(name, has_tree=True), _TIMEOUT_S)).tree
            if other is not None and other.without_notes().children == tree.without_notes().children:
                detail = f"the tree {name} already runs this child, and {tree.name} adds a copy"
                port.warnings.warn(CHILD_SPAWNED_AGAIN, f"spawn({function})", detail)
                return
