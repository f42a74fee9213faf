"""Lets a repeated request take the later steps of an attempt that was interrupted.

Those steps may need what an earlier one has destroyed, such as the old addresses of a name, or must know how
far the attempt got. The handler saves that *before* a command, and it is stored atomically with the next
command that takes effect. It is deleted when the request is finished.

A half-finished request exposes no record that is private both before and after it, except for the SOA, NS and
`version` records of a new catalog zone, which lists no zones yet.
"""

from __future__ import annotations

import msgspec

from aspen.state.idempotency.attempt import current_attempt, possibly_incomplete
from aspen.state.idempotency.commands import continuations_size


class Continuation[T]:
    """One kind of saved value. Another version may load it, so its name and encoding must stay compatible."""

    def __init__(self, name: str, value_type: type[T]) -> None:
        self._name = name
        self._type = value_type

    def save(self, value: T) -> None:
        """Attach a value to the next change of the current request, if that has an idempotency key."""
        attempt = current_attempt()
        if attempt is None:
            return
        saved = attempt.continuations | {self._name: msgspec.msgpack.encode(value)}
        if continuations_size(saved) > attempt.max_continuation_bytes:
            saved = dict.fromkeys(saved, b"")  # Only a repeat fails, because a key must not limit a write.
        attempt.continuations = saved

    def load(self) -> T | None:
        """Return the value that was stored with the request's latest change, if any."""
        attempt = current_attempt()
        encoded = None if attempt is None else attempt.stored_continuations.get(self._name)
        if encoded is None:
            return None
        if not encoded:
            raise possibly_incomplete(f"its {self._name} took too much space to be stored for a repeat")
        return msgspec.msgpack.decode(encoded, type=self._type)
