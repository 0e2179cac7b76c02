"""The dashboard's data feeds and actions for the live configuration.

Values travel to the browser as text, and secrets arrive masked.
"""

import asyncio
import functools
import json
from collections.abc import Mapping
from typing import Any, Final

from fdn.errors import BadRequest, Conflict
from fdn.services.config.requests import (
    ConfigDrift,
    ConfigHistory,
    ConfigStatus,
    ConfigWrite,
    DropConfig,
    ExplainConfig,
    FixConfig,
    GetConfig,
    KeepConfig,
    OverrideConfig,
    PromoteConfig,
    RollbackConfig,
    SetConfig,
)
from fdn.services.dashboard.details.queries import (
    Parameters,
    SystemRequester,
    fingerprint,
    given,
    hides_value,
    matching,
    refuse_changed,
    request_typed,
)
from fdn.values.durations import to_seconds
from fdn.values.redaction import REDACTED
from fdn.values.units import parse_share

__all__ = ("ACTIONS", "FEEDS")

_CHANGES: Final = (SetConfig, OverrideConfig, RollbackConfig, PromoteConfig, KeepConfig, DropConfig, FixConfig)
_VALUES: Final = ("value", "before", "after", "running", "expected", "ours", "theirs", "kept")
_DRIFT_ROWS_MAX: Final = 200


async def config(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the values under `path` as `node` runs them, the release on trial, and the overrides."""
    status, found = await asyncio.gather(
        request_typed(send_request, ConfigStatus()),
        request_typed(send_request, GetConfig(**given(parameters, "path", "node"))),
    )
    return {
        "release": found["release"],
        "values": {row["path"]: _as_text(row, parameters) for row in found["values"]},
        "missing": dict.fromkeys(found["silent"], "silent"),
        "seen": _overrides_seen(status),
        **_as_text(given(status, "trial", "overrides"), parameters),
    }


async def config_search(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the paths that contain `text`. The node's many settings are searched only with the prefix `fdn.`."""
    found = await request_typed(
        send_request, GetConfig(path="fdn" if parameters["text"].lower().startswith("fdn.") else "")
    )
    return matching([row["path"] for row in found["values"]], parameters)


async def releases(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the newest releases."""
    return {"releases": _as_text(await send_request(ConfigHistory.NAME, {}), parameters)}


async def drift(send_request: SystemRequester, parameters: Parameters) -> dict[str, Any]:
    """Return the values that differ from the desired ones, and the paths that no program reads."""
    report = await request_typed(send_request, ConfigDrift())
    rows = {kind: _as_text(report[kind][:_DRIFT_ROWS_MAX], parameters) for kind in ("drift", "unread")}
    return rows | {"missing": dict.fromkeys(report["silent"], "silent"), "seen": _drift_seen(report)}


async def change(kind: type[ConfigWrite], send_request: SystemRequester, fields: Mapping[str, Any]) -> None:
    """Send the write request `kind` for a dashboard action.

    The fields `base`, `trial` and `seen` describe what the operator saw. The action is refused if that has changed.
    """
    request = {"author": fields["actor"], **given(fields, "why", "path", "node", "base", "release")}
    if kind in (KeepConfig, DropConfig):
        refuse_changed("an override", _overrides_seen(await request_typed(send_request, ConfigStatus())), fields)
    elif kind is FixConfig:
        refuse_changed("the drift", _drift_seen(await request_typed(send_request, ConfigDrift())), fields)
    elif fields.get("unset"):
        request["unset"] = (request.pop("path"),)
    elif kind in (SetConfig, OverrideConfig):
        # The dialog of a secret opens empty, so an untouched dialog must not erase the secret.
        if (
            fields["value"] == ""
            and (await request_typed(send_request, ExplainConfig(**given(fields, "path"))))["secret"]
        ):
            raise BadRequest("the new secret is empty", hint="enter it, or remove it with `fdn config unset`")
        request["values"] = {request.pop("path"): fields["value"]}
    if kind is OverrideConfig:
        refuse_changed("an override", _overrides_seen(await request_typed(send_request, ConfigStatus())), fields)
        request["ttl_s"] = to_seconds("duration", fields["duration"], required=True)
    if "first" in fields:  # the share of the nodes in a trial's canary group
        try:
            request["first"] = parse_share(str(fields["first"]))
        except ValueError:
            raise BadRequest(f"{fields['first']!r} is not a share of the nodes", hint="write 20% or 0.2") from None
        request["watch_s"] = to_seconds("watch", fields["watch"])
    if "trial" in fields:
        status = await request_typed(send_request, ConfigStatus())
        if (status["trial"] or {}).get("release") != fields["trial"]:
            raise Conflict(f"the trial of release {fields['trial']} has ended", hint="look at the releases")
        # This names the stable release, so a rollback only ends the trial and cannot undo an earlier release.
        request |= {"release": status["release"], "base": fields["trial"]}
    await request_typed(send_request, kind(**request))


def _overrides_seen(status: Mapping[str, Any]) -> int:
    return fingerprint(sorted((it["ends_at"], it["path"]) for it in status["overrides"]))


def _drift_seen(report: Mapping[str, Any]) -> int:
    rows = _as_text(report["drift"], {"redacted": "1"})
    return fingerprint([(it["node"], it["path"], it.get("running"), it.get("expected")) for it in rows])


def _as_text(data: Any, parameters: Parameters, field: str = "", path: str = "") -> Any:
    """Convert each configuration value in `data` to the text that an operator would type.

    Plain JSON would not survive: the feed's merge patch drops a null, and JavaScript rounds a large integer.
    """
    if field in _VALUES:
        if hides_value(path, parameters):
            return REDACTED
        return data if isinstance(data, str) else json.dumps(data, ensure_ascii=False, default=repr)
    if isinstance(data, dict):
        return {name: _as_text(value, parameters, name, data.get("path", path)) for name, value in data.items()}
    return [_as_text(each, parameters, path=path) for each in data] if isinstance(data, list | tuple) else data


FEEDS: Final = {"config": config, "config_search": config_search, "releases": releases, "drift": drift}
ACTIONS: Final = {kind.NAME.removeprefix("fdn."): functools.partial(change, kind) for kind in _CHANGES}
