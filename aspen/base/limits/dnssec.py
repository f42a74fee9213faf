"""DNSSEC: signature lifetimes, key rollovers and online signing."""

from typing import Final

from aspen.base.limits.format import DNSSEC_MIN_VALIDITY_S

# --- Signature lifetimes --------------------------------------------------------------------------

# A signature is valid for at most `DNSSEC_SIGNATURE_S`. The validity is shortened by up to `DNSSEC_SPREAD_S`,
# by a different amount for each name, so that a zone's signatures don't all expire together.
DNSSEC_SIGNATURE_S: Final = 21 * 86_400
DNSSEC_SPREAD_S: Final = 10 * 86_400

# A signature is renewed when its remaining validity drops below this.
DNSSEC_REFRESH_S: Final = 10 * 86_400

# When signatures are renewed, those that would become due within this time are renewed along with them.
DNSSEC_RENEW_AHEAD_S: Final = 21_600

# The longest safe SOA EXPIRE for a signed zone. Up to this value, a secondary that cannot refresh the zone
# stops serving it before the signatures expire.
DNSSEC_EXPIRE_S: Final = DNSSEC_REFRESH_S - 86_400

# Signatures are backdated by this much, because a validator's clock may be slow.
DNSSEC_INCEPTION_S: Final = 3_600

# For a presigned zone (one that was signed elsewhere), warnings start this long before its signatures expire.
DNSSEC_WARN_S: Final = 3 * 86_400

# --- Key rollovers --------------------------------------------------------------------------------

# The TTL of the DNSKEY, CDS and CDNSKEY records.
DNSSEC_DNSKEY_TTL_S: Final = 3_600

# The clock difference allowed between one leader and the next.
DNSSEC_CLOCK_SKEW_S: Final = 600

# Resolvers are assumed to cache nothing for longer than this, regardless of its TTL.
DNSSEC_MAX_CACHE_TTL_S: Final = 7 * 86_400

# The longest time that one rollover stage waits for caches to expire.
DNSSEC_LONGEST_WAIT_S: Final = DNSSEC_REFRESH_S + DNSSEC_MAX_CACHE_TTL_S

# The TTL assumed for a DS record whose real TTL is unknown.
DNSSEC_DS_TTL_S: Final = 86_400

# A key's minimum lifetime leaves room for a rollover, which takes up to ten days.
DNSSEC_LIFETIME_MIN_S: Final = 14 * 86_400

# While a rollover waits for the parent zone, the parent's servers are polled, at first at this interval.
DNSSEC_PARENT_MIN_S: Final = 600

# At most this many of a zone's nameservers are queried.
DNSSEC_PARENT_SERVERS: Final = 32

# The parents of this many zones can be queried concurrently.
DNSSEC_PARENT_ZONES: Final = 16

# At this interval, the leader checks whether any rollover can advance.
DNSSEC_ROLLOVER_MS: Final = 60_000

# --- Signing changes ------------------------------------------------------------------------------

# A node queues at most this many changes for one signed zone.
DNSSEC_QUEUED_CHANGES: Final = 8_192

# A command with more changes than this is signed in a thread.
DNSSEC_INLINE_CHANGES: Final = 20

# How long a client waits for a whole zone to be signed.
DNSSEC_SIGN_MS: Final = 1_800_000

# --- Online signing -------------------------------------------------------------------------------

# Each process creates at most this many signatures per second for UDP. Beyond that, clients must use TCP.
DNSSEC_ONLINE_PER_S: Final = 2_000

# --- Maintenance ----------------------------------------------------------------------------------

# A node first checks for signatures that are due for renewal this long after it first becomes the leader.
DNSSEC_FIRST_SCAN_MS: Final = 5_000

# A scan of a zone's signatures yields to the event loop after this many names.
DNSSEC_SCAN_NAMES: Final = 50

# --- NSEC3 ----------------------------------------------------------------------------------------

# The maximum number of extra NSEC3 hash iterations. Validators treat a zone with more as unsigned.
DNSSEC_ITERATIONS: Final = 150

# The maximum for zones that Aspen signs. Newer validators already treat a zone with more as unsigned.
DNSSEC_SIGNING_ITERATIONS: Final = 50

assert DNSSEC_MIN_VALIDITY_S < DNSSEC_REFRESH_S < DNSSEC_SIGNATURE_S - DNSSEC_SPREAD_S - DNSSEC_RENEW_AHEAD_S
