"""Binds a node's four channels, on one base port or on the next free group of ports."""

import dataclasses
import errno
import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING

from fdn.errors import ConfigError, Conflict
from fdn.runtime.control.control_links import CONTROL_CHANNELS
from fdn.runtime.data.data_links import DATA_CHANNELS
from fdn.runtime.data.data_plane import DataPlane
from fdn.runtime.loops.plane_thread import PlaneHost
from fdn.settings import Settings
from fdn.transports.channel import Channel
from fdn.transports.errors import EndpointInUse, EndpointInvalid

if TYPE_CHECKING:
    from fdn.runtime.control.control_plane import ControlPlane

__all__ = ("advertised", "bind_all")


async def bind_all(settings: Settings, host: PlaneHost, control: "ControlPlane", data: DataPlane) -> dict[str, str]:
    """Bind every channel according to the setting `bind`. Return each channel's endpoint, with its real port.

    Raises:
        Conflict: A port is taken, or with `+` no group of four is free.
        ConfigError: The address cannot be used on this machine.
    """
    bind = settings.bind_address
    if bind.base.host == "::" and _lacks_ipv6():  # "::" stands for both families
        bind = dataclasses.replace(bind, base=dataclasses.replace(bind.base, host="0.0.0.0"))
    for base in bind.base_ports:
        try:
            return await _bind_group(bind.endpoints(base), host, control, data)
        except EndpointInUse as error:
            data.unlisten()
            await host.call(control.links.unlisten)
            if not bind.search:
                raise Conflict(
                    f"{error.endpoint} is taken by another process",
                    hint='choose another base port, "tcp://HOST:PORT+" for the next free one, or port 0 for any',
                    endpoint=error.endpoint,
                ) from error
        except EndpointInvalid as error:
            raise ConfigError(f"cannot listen: {error}", hint="name an address of this machine in `bind`") from error
    raise Conflict(
        f"no four free ports from {bind.base.port} to {bind.base_ports.stop - 1}",
        hint="name another base port with bind, or port 0 for any",
    )


def advertised(bound: Mapping[str, str], settings: Settings) -> dict[str, str]:
    """Return the endpoints to announce to other nodes: those of the setting `advertise`, or else the bound ones."""
    advertise = settings.advertise_address
    if not advertise:
        return dict(bound)
    if isinstance(advertise, str):
        return {channel: f"tcp://{advertise}:{endpoint.rpartition(':')[2]}" for channel, endpoint in bound.items()}
    return {channel.value: endpoint for channel, endpoint in advertise.items()}


def _lacks_ipv6() -> bool:
    try:
        socket.socket(socket.AF_INET6).close()
    except OSError as error:
        return error.errno == errno.EAFNOSUPPORT
    return False


async def _bind_group(
    endpoints: Mapping[Channel, str], host: PlaneHost, control: "ControlPlane", data: DataPlane
) -> dict[str, str]:
    def bind_control() -> dict[str, str]:
        return {channel.value: control.links.listen(channel, endpoints[channel]) for channel in CONTROL_CHANNELS}

    bound = await host.call(bind_control)
    return bound | {channel.value: data.listen(channel, endpoints[channel]) for channel in DATA_CHANNELS}
