"""Runs the user's functions. A feature says what to run and what the outcome means; the runner owns the rest."""

__all__: tuple[str, ...] = ()
