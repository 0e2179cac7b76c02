"""Warnings for the overrides that cut a deployed node off from its data or its cluster."""

import os
from collections.abc import Iterator

from fdn.settings.config_file import LoadedSettings
from fdn.values.addresses import parse_bind

__all__ = ("override_warnings",)


def override_warnings(loaded: LoadedSettings, *, is_first_start: bool) -> Iterator[str]:
    """Yield a warning for a variable that replaces a file's `data_dir`, and for a file that binds a server to loopback.

    Args:
        is_first_start: Whether the data directory in force may be new. Otherwise its override is in use already.
    """
    settings, origins = loaded.settings, loaded.origins
    if "data_dir" in loaded.overridden and origins["data_dir"] == "FDN_DATA_DIR" and not settings.stateless:
        where, folder = loaded.overridden["data_dir"]
        if is_first_start and folder and os.path.realpath(str(folder)) != os.path.realpath(settings.data_dir):
            yield (
                f"warning: FDN_DATA_DIR={settings.data_dir} overrides data_dir = {folder} of {where}; "
                "to keep the data in that folder, remove the variable from the unit, or move the data"
            )
    is_from_file = origins["bind"].rpartition(":")[0] in map(str, loaded.files)
    if "bind" in loaded.overridden and is_from_file and settings.bind_address.base.is_loopback:
        where, bind = loaded.overridden["bind"]
        if _reaches_other_machines(str(bind)):
            yield (
                f"warning: {os.path.abspath(origins['bind'])} overrides bind = {bind} of {where}, "
                "so no other machine reaches the node; remove `bind` and `join` from the first file"
            )


def _reaches_other_machines(bind: str) -> bool:
    try:
        return not parse_bind(bind).base.is_loopback
    except ValueError:  # an overridden value need not be valid
        return False
