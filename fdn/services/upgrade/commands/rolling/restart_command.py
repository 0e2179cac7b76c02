"""The operator's command that restarts one node."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import Final

from fdn.errors import BadRequest
from fdn.services.upgrade.commands.rolling.cluster_health import MemberHealth

__all__ = ("RestartCommand",)

_PLACEHOLDER: Final = re.compile(r"(?<!\$)\{(node|host)\}")
# Values that are safe to substitute. No shell, local or behind ssh, interprets these characters, and no program reads
# such a word as an option.
_SAFE_WORD: Final = re.compile(r"[A-Za-z0-9_.:][A-Za-z0-9_.:-]*")


class RestartCommand:
    """A program with its arguments, or one line for `sh -c`. `{node}` and `{host}` stand for the node's values."""

    def __init__(self, words: Sequence[str]) -> None:
        is_line = len(words) == 1 and len(words[0].split()) > 1 and not os.path.isfile(words[0])
        self._words = ["sh", "-c", *words] if is_line else list(words)

    def words_for(self, member: MemberHealth) -> list[str]:
        """Return the command's arguments for one member.

        Raises:
            BadRequest: A shell or a program could read the member's name or host as code or as an option.
        """

        def value(found: re.Match[str]) -> str:
            text = member.name if found[1] == "node" else member.host
            if not _SAFE_WORD.fullmatch(text):
                raise BadRequest(
                    f"{found[0]} would be {text!r}, which a command may read as an option or as code",
                    hint=f'use the quoted variable "$UPGRADE_{found[1].upper()}" instead',
                )
            return text

        return [_PLACEHOLDER.sub(value, word) for word in self._words]

    def start(self, member: MemberHealth) -> "subprocess.Popen[bytes]":
        """Start the command. It inherits an ignored SIGINT, so that Ctrl-C leaves no node stopped halfway."""
        words, values = self.words_for(member), {"UPGRADE_NODE": member.name, "UPGRADE_HOST": member.host}
        previous_handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
        try:
            return subprocess.Popen(words, stdout=sys.stderr.fileno(), env=os.environ | values)
        except OSError as error:
            raise BadRequest(f"{words[0]} cannot be run: {error.strerror}", hint="check the command") from None
        finally:
            signal.signal(signal.SIGINT, previous_handler)
