"""Encryption at rest for the configuration's secrets, in the key-value store and in `config.json`.

A secret is *sealed*: wrapped as `{"$secret": BASE64}`, which marks it and does not encrypt it. This module replaces the
BASE64 text with AES-GCM ciphertext on the way to a disk, and reverses that on the way back. Memory, and the state that
members exchange over CURVE, hold unencrypted seals. `docs/reference/formats.md` gives the layout.

Any known key decrypts. Which key encrypts depends on the destination:

- The store: the newest key of the node's key file, or else the newest learned key. Without either, secrets stay
  unencrypted until `EncryptedStore.reencrypt` finds them.
- `config.json`: the newest key of the key file, or else the private key. A learned key is never used, because a restart
  forgets it. The file is encrypted once the store is, or if it was already.
"""

import base64
import contextlib
import hashlib
import os
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from fdn.coordination.key_value.metadata_store import MetadataStore, SendToStore
from fdn.errors import Unreachable
from fdn.keys.key_files import KeyFile, StorageKey
from fdn.keys.sealed_secrets import CONFIG_PREFIX, ENCRYPTED, config_entries_in

__all__ = ("EncryptedStore", "SecretCipher")

_DIGIT: Final = rb"[A-Za-z0-9+/]"
_BASE64: Final = rb"(?:%s{4})*+(?:%s{2}[AEIMQUYcgkosw048]=|%s[AQgw]==)?" % (_DIGIT, _DIGIT, _DIGIT)  # canonical only
_PLAIN: Final = re.compile(rb'(?<=\{"\$secret":")%s(?="\})' % _BASE64)
# the groups are the key's number, the key's id, and the BASE64 of nonce and ciphertext
_ENCRYPTED: Final = re.compile(rb'(?<=\{"\$secret":")%s(\d{1,9}):(\w{8}):([\w+/=]+)(?="\})' % ENCRYPTED.encode())
_NONCE_BYTES: Final = 12
_LEARNED_MAX: Final = 64


class SecretCipher:
    """Encrypts and decrypts secrets with the storage keys that one node knows. Usable from any thread.

    A node has its own keys from its key file, keys that it has learned from members, and a private key that is derived
    from its CURVE secret. The private key encrypts only `config.json`, and only on a node without keys of its own.
    """

    def __init__(self, key_file: KeyFile | None) -> None:
        self._own = key_file.storage_keys if key_file else ()
        self._learned: tuple[StorageKey, ...] = ()
        # A node without a storage key has to open its `config.json` before it reaches a member.
        derived = hashlib.blake2b(key=key_file.secret, digest_size=32, person=b"fdn config.json") if key_file else None
        self._private = (StorageKey(0, derived.digest()),) if derived else ()
        self._had_encrypted_file = False

    @property
    def shared(self) -> tuple[StorageKey, ...]:
        """The keys that other members may have."""
        return self._own + self._learned

    @property
    def store_key(self) -> StorageKey | None:
        """The key for new entries of the store, or None while they stay unencrypted."""
        # keys sort by their number, so `max` is the newest
        return max(self._own or self._learned, default=None)

    @property
    def file_key(self) -> StorageKey | None:
        """The key for `config.json`, or None while it stays unencrypted."""
        return max(self._own or self._private) if self.store_key or self._had_encrypted_file else None

    def learn(self, keys: Iterable[StorageKey]) -> None:
        """Add storage keys that a member has sent. They are kept in memory only."""
        self._learned = tuple(sorted({*self._learned, *keys} - {*self._own})[-_LEARNED_MAX:])

    def for_store(self, data: bytes) -> bytes:
        """Encrypt the sealed values in the JSON of a store entry."""
        return _encrypted(data, self.store_key)

    def for_file(self, data: bytes) -> bytes:
        """Encrypt the sealed values in the JSON of `config.json`."""
        return _encrypted(data, self.file_key)

    def from_file(self, data: bytes) -> bytes:
        """Decrypt the JSON of `config.json`. If the file was encrypted, later writes encrypt it too."""
        plain = self.decrypted(data)
        self._had_encrypted_file = plain != data
        return plain

    def decrypted(self, data: bytes) -> bytes:
        """Decrypt the values in JSON. A value stays as it is if it was altered, or if its key is unknown."""
        keys = {_key_id(key): key for key in self.shared + self._private}

        def decrypt(found: re.Match[bytes]) -> bytes:
            if (key := keys.get(found[2])) is None:
                return found[0]
            from cryptography.exceptions import InvalidTag

            try:
                raw = base64.b64decode(found[3])
                return base64.b64encode(_aes(key).decrypt(raw[:_NONCE_BYTES], raw[_NONCE_BYTES:], None))
            except InvalidTag, ValueError:
                return found[0]

        return _ENCRYPTED.sub(decrypt, data)

    def lacks_key(self, data: bytes) -> bool:
        """Return whether JSON holds a value whose key is unknown."""
        return bool({it[2] for it in _ENCRYPTED.finditer(data)} - {_key_id(key) for key in self.shared + self._private})

    def is_outdated(self, data: bytes) -> bool:
        """Return whether JSON holds a secret that is unencrypted, or encrypted with a known key of a lower number."""
        if (newest := self.store_key) is None:
            return False
        older = {_key_id(key) for key in self.shared if key.number < newest.number}
        return bool(_PLAIN.search(data)) or any(it[2] in older for it in _ENCRYPTED.finditer(data))


class EncryptedStore:
    """A wrapper of the key-value store that encrypts secrets on write, and decrypts them on read.

    Args:
        fetch_keys: Fetches the storage keys of other members.

    Attributes:
        has_outdated: Whether an entry may hold a secret that `reencrypt` has to encrypt again.
    """

    def __init__(
        self, send: SendToStore, cipher: SecretCipher, fetch_keys: Callable[[], Awaitable[Iterable[StorageKey]]]
    ) -> None:
        self.has_outdated = True
        self._send = send
        self._cipher = cipher
        self._fetch_keys = fetch_keys

    async def send(self, request: str, payload: dict[str, Any]) -> Any:
        """Send `fdn.kv.get`, `fdn.kv.txn` or `fdn.kv.watch`."""
        cipher = self._cipher
        # `then` holds the steps of a transaction
        if "then" in payload:
            has_secret = any(_PLAIN.search(it.get("value", b"")) for it in payload["then"])
            if has_secret and not cipher.shared:
                with contextlib.suppress(Unreachable):  # a member with a key encrypts the entry later
                    cipher.learn(await self._fetch_keys())
            steps = [it | {"value": cipher.for_store(it["value"])} if "value" in it else it for it in payload["then"]]
            payload = payload | {"then": steps}
        reply = await self._send(request, payload)
        for entry in config_entries_in(reply):
            if cipher.lacks_key(value := bytes(entry["value"])):
                cipher.learn(await self._fetch_keys())
            self.has_outdated |= cipher.is_outdated(value)
            entry["value"] = cipher.decrypted(value)
        return reply

    async def reencrypt(self) -> int:
        """Encrypt each outdated entry with the newest key, and return the number of such entries.

        Raises:
            Error: The store does not reply.
        """
        store, cipher, count = MetadataStore(self._send), self._cipher, 0
        self.has_outdated = False
        try:
            for entry in (await store.read_prefix(CONFIG_PREFIX))[0]:
                if entry.value and cipher.is_outdated(entry.value):
                    value = cipher.for_store(cipher.decrypted(entry.value))
                    if not cipher.is_outdated(value):  # a tampered value cannot be decrypted, and stays outdated
                        count += 1
                        # if another writer has changed the entry, it needs another pass
                        self.has_outdated |= not await store.replace([entry], {entry.key: value})
        except BaseException:
            self.has_outdated = True
            raise
        return count


def _key_id(key: StorageKey) -> bytes:
    return hashlib.blake2b(key=key.secret, digest_size=4, person=b"fdn key id").hexdigest().encode()


def _aes(key: StorageKey) -> Any:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # imported late: most nodes store no secret

    return AESGCM(key.secret)


def _encrypted(data: bytes, key: StorageKey | None) -> bytes:
    if key is None:
        return data

    def encrypt(found: re.Match[bytes]) -> bytes:
        nonce = os.urandom(_NONCE_BYTES)
        raw = nonce + _aes(key).encrypt(nonce, base64.b64decode(found[0]), None)
        return b"%s%d:%s:%s" % (ENCRYPTED.encode(), key.number, _key_id(key), base64.b64encode(raw))

    return _PLAIN.sub(encrypt, data)
