"""A timeout that the caller gives is a hard limit. Only the default is extended for a steady download."""

from typing import Final

from aspen.base.limits import CLIENT_REQUEST_MS


class ExtensibleMs(int):
    """A timeout that follows the rule of `ProgressDeadline` while the response arrives.

    The type tells the default from the same number given by a caller. Arithmetic yields a plain `int`.
    """


DEFAULT_TIMEOUT_MS: Final = ExtensibleMs(CLIENT_REQUEST_MS)
