"""The outbox as one of Django's installed apps."""

from django.apps import AppConfig

__all__ = ("OutboxConfig",)


class OutboxConfig(AppConfig):  # type: ignore[misc]
    """Gives the app a label that a project's own `outbox` does not collide with."""

    name = "fdn.django.outbox"
    label = "fdn_outbox"
