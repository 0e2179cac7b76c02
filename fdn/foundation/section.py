"""The 1.x configuration as the section `foundation` of fdn's live configuration.

The section's classes are built from the 1.x defaults and the options of `initialize`. They run the 1.x validator, so
`fdn config set` refuses the same values as `Config.update`.
"""

import functools
import json
import types
from collections.abc import Mapping
from typing import Annotated, Any, Final

import fdn
from fdn.foundation.config_rules import DEFAULTS, ConfigStruct, validate
from fdn.foundation.results import Err
from fdn.foundation.session import FoundationSession
from fdn.foundation.values import deep_merge

__all__ = ("SECTION", "config_tree", "config_value", "live_section")

SECTION: Final = "foundation"


def live_section(session: FoundationSession) -> Any:
    """Declare the section on the session's node, and return its handle. Call it through `session.state`."""
    known = {key: value for key, value in session.options.items() if key in DEFAULTS}
    return session.node.config(_section_class(json.dumps(deep_merge(DEFAULTS, known))))


def config_tree(session: FoundationSession) -> ConfigStruct:
    """Return a copy of the running configuration, with the options that no section holds."""
    return ConfigStruct(deep_merge(session.options, _as_dicts(session.state(live_section).now)))


def config_value(session: FoundationSession, *path: str) -> Any:
    """Return one running value."""
    return functools.reduce(getattr, path, session.state(live_section).now)


@functools.cache  # a node accepts only one class for a section, also from a later session
def _section_class(defaults: str) -> type[fdn.Config]:
    def check(snapshot: fdn.Config) -> None:
        if isinstance(checked := validate(_as_dicts(snapshot)), Err):
            raise ValueError(checked.error.message)

    return _class_of(SECTION, DEFAULTS, json.loads(defaults), {"__post_init__": check})


def _class_of(name: str, shape: Mapping[str, Any], values: Mapping[str, Any], body: dict[str, Any]) -> type[fdn.Config]:
    """Build a `fdn.Config` subclass with the fields of `shape` and the defaults in `values`, recursively."""
    special = {
        "api_key": fdn.Secret | None,
        "num_buffers": int | str,
        "sampling_rate": Annotated[float, fdn.option(ge=0, le=1)],
    }
    annotations: dict[str, Any] = {}
    for key, default in shape.items():
        if isinstance(default, Mapping):
            annotations[key] = _class_of(f"{name}_{key}"[-64:].lstrip("_"), default, values[key], {})
            body[key] = annotations[key]()
        else:
            annotations[key] = special.get(key, type(default))
            body[key] = fdn.Secret(values[key]) if key == "api_key" and values[key] is not None else values[key]
    # `<locals>` marks the class as local, so the other nodes of this process do not declare the section.
    body |= {"__annotations__": annotations, "__module__": __name__, "__qualname__": f"_class_of.<locals>.{name}"}
    return types.new_class(name, (fdn.Config,), {"name": name}, lambda namespace: namespace.update(body))


def _as_dicts(value: Any) -> Any:
    if isinstance(value, fdn.Config):
        return {name: _as_dicts(getattr(value, name)) for name in value.__dataclass_fields__}
    return value.reveal() if isinstance(value, fdn.Secret) else value
