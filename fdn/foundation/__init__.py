"""A compatibility layer: the API of the Elixir library Foundation 1.x, over one `fdn.sync.Node`.

The functions block, and times are in milliseconds. Names follow the Elixir modules, and results are `Ok` or `Err`.

```python
from fdn.foundation import Config, Ok

assert Config.get(["ai", "provider"]) == Ok("mock")
```

`docs/how-to/move-from-foundation.md` maps each function to fdn's own API.

`tests/compat/ledger.toml` lists each behaviour that the tests of Foundation assert, and whether it is ported.
"""

from fdn.foundation import (
    application,
    config,
    config_rules,
    coordination,
    degradation,
    errors,
    event_rules,
    events,
    fuses,
    infrastructure,
    intelligence,
    pools,
    process_registry,
    processes,
    rate_limits,
    service_registry,
    telemetry,
    values,
)
from fdn.foundation.application import available, health, initialize, node, shutdown, start_link, status, version
from fdn.foundation.beam import BEAM
from fdn.foundation.distributed import Distributed
from fdn.foundation.error_context import ErrorContext
from fdn.foundation.event_rules import EventStruct
from fdn.foundation.http_worker import HttpWorker
from fdn.foundation.pids import Pid, current_pid, receive, spawn
from fdn.foundation.results import OK, Err, ErrorStruct, Ok, Result

__all__ = (
    "BEAM",
    "OK",
    "Channels",
    "CircuitBreaker",
    "Config",
    "ConfigLogic",
    "ConfigServer",
    "ConfigValidator",
    "ConnectionManager",
    "Context",
    "Coordination",
    "Discovery",
    "Distributed",
    "Err",
    "Error",
    "ErrorContext",
    "Event",
    "EventLogic",
    "EventStore",
    "EventValidator",
    "Events",
    "Foundation",
    "GracefulDegradation",
    "HttpWorker",
    "Infrastructure",
    "Intelligence",
    "Ok",
    "Pid",
    "ProcessRegistry",
    "Processes",
    "RateLimiter",
    "Result",
    "ServiceRegistry",
    "Telemetry",
    "TelemetryService",
    "Topology",
    "Types",
    "Utils",
    "available",
    "current_pid",
    "health",
    "initialize",
    "node",
    "receive",
    "shutdown",
    "spawn",
    "start_link",
    "status",
    "version",
)

Foundation = application
Config = config
ConfigServer = config
ConfigLogic = config_rules
ConfigValidator = config_rules
Event = EventStruct
Events = events
EventStore = events
EventLogic = event_rules
EventValidator = event_rules
Telemetry = telemetry
TelemetryService = telemetry
ServiceRegistry = service_registry
ProcessRegistry = process_registry
Utils = values
Error = errors
Infrastructure = infrastructure
CircuitBreaker = fuses
RateLimiter = rate_limits
ConnectionManager = pools
GracefulDegradation = degradation
Processes = processes
Coordination = coordination
Topology = Distributed.Topology
Channels = Distributed.Channels
Discovery = service_registry
Context = Distributed.Context
Intelligence = intelligence


class Types:
    """`Foundation.Types`: the three structs."""

    Config = config_rules.ConfigStruct
    Error = ErrorStruct
    Event = EventStruct
