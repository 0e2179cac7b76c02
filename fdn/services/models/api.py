"""`node.models` and `client.models`, the handle for the models that the cluster serves."""

from fdn.handle import Handle
from fdn.port import Port
from fdn.services.models.requests import ListModels, ModelInfo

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
        return (await self._port.ask(ListModels(name))).models
