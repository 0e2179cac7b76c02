"""`node.models` and `client.models`, the handle for the models that the cluster serves."""

from fdn.services.models.requests import ListModels, ModelInfo
from fdn.system_requests.handle import Handle
from fdn.system_requests.typed import Port

__all__ = ("Models",)


class Models(Handle):
    """The state of the cluster's models. To use a model, call its name like any service."""

    def __init__(self, port: Port) -> None:
        self._port = port

    async def ls(self, name: str = "") -> list[ModelInfo]:
        """Return each version of each model, or of the model `name`. A silent node has the state `unknown`.

        Raises:
            NotFound: No node declares the model `name`.
        """
        return (await self._port.send_request(ListModels(name))).models
