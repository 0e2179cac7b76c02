"""The forms of a passphrase with which releases have encrypted backups.

Releases up to 0.6.0 accept a passphrase file in any encoding. Such a file must go on opening its backups, and a
schedule that uses it must go on writing backups that the same text opens.
"""

import codecs
import contextlib
from collections.abc import Iterable

__all__ = ("passphrase_forms", "typed_passphrase")


def typed_passphrase(saved: bytes) -> bytes:
    """Undo what an editor adds to a passphrase: a byte order mark, UTF-16, and final white space."""
    if saved.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        with contextlib.suppress(UnicodeDecodeError):  # random bytes may begin like a byte order mark
            # Stripping the line ending may have taken one byte of a final UTF-16 newline; pad to an even length.
            saved = (saved + b"\n" * (len(saved) % 2)).decode("utf-16").encode()
    return saved.removeprefix(codecs.BOM_UTF8).rstrip()


def passphrase_forms(saved: bytes) -> Iterable[bytes]:
    """Return the forms of a passphrase with which a backup may have been encrypted, the likeliest first."""
    typed = typed_passphrase(saved)
    forms = [typed, saved]  # 0.2.0 encrypted with the file's raw bytes
    # also try the same text in the other of these two encodings
    for found, other in (("utf-8", "cp1252"), ("cp1252", "utf-8")):
        with contextlib.suppress(UnicodeError):
            forms.append(typed.decode(found).encode(other))
            break
    return dict.fromkeys(forms)
