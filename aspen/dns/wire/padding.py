"""EDNS padding (RFC 7830, RFC 8467), which keeps the length of an encrypted reply from revealing the query.

Replies are padded to a multiple of 468 bytes, the block size that RFC 8467 §4.1 recommends for servers.
"""

from __future__ import annotations

from typing import Final

from aspen.base.limits import DNS_TCP_MESSAGE_BYTES
from aspen.dns.wire.message import OPT_FIXED_BYTES, add_option, find_opt, option, read_options

# Replies over encrypted transports are padded to a multiple of this size (RFC 8467 §4.1).
DNS_PADDING_BLOCK_BYTES: Final = 468

# EDNS option codes.
PADDING: Final = 12
TCP_KEEPALIVE: Final = 11  # Forbidden over QUIC (RFC 9250 §5.5.2).

_OPTION_HEAD_BYTES: Final = 4


def option_codes(message_untrusted: bytes) -> frozenset[int] | None:
    """Return the EDNS option codes in a message, or None if it has no OPT record or is malformed."""
    opt_start, opt_end, _ = find_opt(message_untrusted)
    if not opt_start:
        return None
    options = message_untrusted[opt_start + OPT_FIXED_BYTES : opt_end]
    return frozenset([code for code, _ in read_options(options)])


def padded(reply: bytes) -> bytes:
    """Pad one of our replies, if it has an OPT record (see `add_option`)."""
    unpadded_size = len(reply) + _OPTION_HEAD_BYTES
    blocks = -(-unpadded_size // DNS_PADDING_BLOCK_BYTES)  # Rounded up.
    padding_size = min(blocks * DNS_PADDING_BLOCK_BYTES, DNS_TCP_MESSAGE_BYTES) - unpadded_size
    return reply if padding_size < 0 else add_option(reply, option(PADDING, bytes(padding_size)))
