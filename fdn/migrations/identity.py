"""The file `identity.json` of earlier releases, which lacks fields."""

from typing import Any, Final

__all__ = ("completed_identity",)

_ADDED: Final = {
    "cluster": "",
    "cluster_id": "",
    "has_log": False,
    "aside": False,
    "endpoint": "",
    "backs": "",
    "restored_at": 0,
}


def completed_identity(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the stored fields, with a value for each field that the writer did not know."""
    # 0.1.0 stores no confirmed version. With generation 0, no version has run on the directory yet.
    return _ADDED | {"confirmed": "0.1.0" if stored["generation"] else ""} | stored
