import fdn.consensus.storage.errors
from fdn.consensus.storage.errors import StorageError


def test_catching_the_base_error_catches_all_storage_errors():
    kinds = [value for value in vars(fdn.consensus.storage.errors).values() if isinstance(value, type)]
    errors = [kind for kind in kinds if issubclass(kind, Exception)]
    assert len(errors) == 5
    assert all(issubclass(kind, StorageError) for kind in errors)
