"""Marks ("seals") the secrets in configuration data, so that code without the types can mask them.

A seal is not encryption: it is a wrapper `{"$secret": BASE64}`.
"""

import base64
import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from fdn.errors import ConfigError, Denied

__all__ = (
    "CONFIG_PREFIX",
    "ENCRYPTED",
    "MASK",
    "check_transaction",
    "config_entries_in",
    "is_sealed",
    "mask_config_entries",
    "masked",
    "seal",
    "unseal",
)

MASK: Final = "***"
CONFIG_PREFIX: Final = "fdn.config/"  # the prefix of the configuration's keys
ENCRYPTED: Final = "aes1:"  # begins the text of a seal that `fdn.services.config.encryption` has encrypted
_MARK: Final = "$secret"


def seal(value: Any) -> dict[str, str]:
    """Mark a plain value as secret."""
    return {_MARK: base64.b64encode(msgspec.json.encode(value, order="sorted")).decode()}


def is_sealed(value: Any) -> bool:
    """Return whether `value` came from `seal`."""
    return isinstance(value, dict) and len(value) == 1 and isinstance(value.get(_MARK), str)


def unseal(value: Any) -> Any:
    """Return the content of a sealed value. Any other value is returned unchanged.

    Raises:
        ConfigError: The value is still encrypted.
    """
    if is_sealed(value) and value[_MARK].startswith(ENCRYPTED):
        raise ConfigError(
            "a secret cannot be decrypted: no member has its storage key, or it is damaged",
            hint="set the secret again, or issue the nodes' keys from a folder with the original `storage-keys`",
        )
    return msgspec.json.decode(base64.b64decode(value[_MARK])) if is_sealed(value) else value


def masked(value: Any) -> Any:
    """Copy plain data, with `MASK` in place of each sealed value."""
    if isinstance(value, dict):
        return MASK if is_sealed(value) else {key: masked(each) for key, each in value.items()}
    return [masked(each) for each in value] if isinstance(value, list | tuple) else value


def config_entries_in(reply: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the configuration's entries in the reply to an `fdn.kv.*` request."""
    # A read returns `rows`; a watch returns `changes`, each with the entry `now` and `before`.
    for entries in reply.get("rows") or [[each["now"], each["before"]] for each in reply.get("changes", ())]:
        for entry in entries if isinstance(entries, list) else (entries,):
            if entry is not None and entry["key"].startswith(CONFIG_PREFIX):
                yield entry


def mask_config_entries(reply: dict[str, Any]) -> None:
    """Mask the secrets in the reply to an `fdn.kv.*` request, in place."""
    for entry in config_entries_in(reply):
        entry["value"] = re.sub(rb'\{"\$secret":"[^"]*"\}', b'"***"', entry["value"])


def check_transaction(payload: Any) -> None:
    """Refuse to write or compare the value of a configuration entry. Comparisons would disclose its secrets.

    Raises:
        Denied: The payload of `fdn.kv.txn` does either.
    """
    for branch in payload.values() if isinstance(payload, dict) else ():
        for step in branch if isinstance(branch, (list, tuple)) else ():
            is_ours = isinstance(step, dict) and str(step.get("key")).startswith(CONFIG_PREFIX)
            # A step with `op` is an operation; any other step is a condition.
            if is_ours and (step["op"] in ("put", "replace", "add") if "op" in step else step.get("value") is not None):
                raise Denied(f"the keys under {CONFIG_PREFIX} hold the live configuration", hint="use `fdn config set`")
