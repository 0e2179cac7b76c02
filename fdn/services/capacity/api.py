"""`node.capacity` and `client.capacity`, which estimate how much load a service can take."""

from fdn.errors import BadRequest
from fdn.services.capacity.requests import CapacityReport, GetCapacity
from fdn.system_requests.typed import Port

__all__ = ("capacity",)


async def capacity(port: Port, /, service: str = "", *, utilization: float | None = None) -> CapacityReport:
    """Return the knee of each service, and the instances that the next 7 days need.

    Args:
        service: The name of one service. Empty selects all services.
        utilization: The share of its knee at which an instance should run at the peak. None uses
            `capacity.utilization`.

    Raises:
        NotFound: No member offers `service`.
        BadRequest: `utilization` is not between 0.05 and 1.
    """
    if utilization is not None and not 0.05 <= utilization <= 1:
        raise BadRequest(f"utilization={utilization!r}", hint="pass a share from 0.05 to 1, such as 0.7")
    return await port.send_request(GetCapacity(service.strip(), utilization, timeout_s=min(60.0, 0.4 * port.timeout_s)))
