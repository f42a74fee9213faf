"""DNSSEC: signature lifetimes, key rollovers and online signing."""

from typing import Final

from aspen.limits.format import DNSSEC_LEAST_S

DNSSEC_SIGNATURE_S: Final = 21 * 86_400  # maximum validity of a signature
DNSSEC_SPREAD_S: Final = 10 * 86_400  # up to so much less: each name has its own time in this period
DNSSEC_REFRESH_S: Final = 10 * 86_400  # a signature is renewed when it has less than this left
DNSSEC_EXPIRE_S: Final = DNSSEC_REFRESH_S - 86_400  # longest EXPIRE of a signed zone; signatures last longer
DNSSEC_AHEAD_S: Final = 21_600  # … together with those that will have less so soon
DNSSEC_INCEPTION_S: Final = 3_600  # signatures are valid from so long ago: validators' clocks may be late
DNSSEC_DNSKEY_TTL_S: Final = 3_600
DNSSEC_PROPAGATION_S: Final = 3_600  # until every member has a change
DNSSEC_CLOCKS_S: Final = 600  # between the clocks of one leader and the next
DNSSEC_RSA_KEYS: Final = 64  # that stay ready to sign when their ring changes
DNSSEC_CACHED_S: Final = 7 * 86_400  # resolvers keep nothing longer, whatever its TTL
DNSSEC_LONGEST_WAIT_S: Final = DNSSEC_REFRESH_S + DNSSEC_CACHED_S  # of one stage of a rollover, for caches
DNSSEC_DS_TTL_S: Final = 86_400  # of a DS whose TTL isn't known
DNSSEC_DS_CHECK_MS: Final = 21_600_000  # between two looks at the DS of a zone without rollovers
DNSSEC_LIFETIME_S: Final = 14 * 86_400  # the shortest one of a key: exchanging it takes up to ten days
DNSSEC_LIFETIME_MAX_S: Final = 100 * 366 * 86_400
DNSSEC_PARENT_MIN_S: Final = 600  # between two questions to the servers of one parent zone; doubled each time
DNSSEC_PARENT_MAX_S: Final = 3_600
DNSSEC_PARENT_SERVERS: Final = 32
DNSSEC_PARENT_ZONES: Final = 16  # whose parents are asked at the same time
DNSSEC_ROLLOVER_MS: Final = 60_000  # between two looks at what the rollovers of keys wait for
DNSSEC_TRIES: Final = 16  # attempts at a change while others change the zone
DNSSEC_CONFLICT_MS: Final = 5  # before the second attempt; grows with each
DNSSEC_WAITING: Final = 8_192  # changes of one zone that wait on one node
DNSSEC_BATCH_CHANGES: Final = 200  # changes of different requests in one command
DNSSEC_INLINE_CHANGES: Final = 20  # a larger change is signed in a thread
DNSSEC_SIGN_NAMES: Final = 8  # signed before other tasks have their turn
DNSSEC_SIGN_MS: Final = 1_800_000  # for signing a whole zone
DNSSEC_ONLINE_S: Final = 2 * 86_400  # validity of a signature that is made while answering
DNSSEC_ONLINE_STEP_S: Final = 86_400  # then it is replaced
DNSSEC_ONLINE_CACHE: Final = 32_768  # such signatures in each process: at most 25 MB
DNSSEC_ONLINE_CACHED_S: Final = 86_400  # resolvers keep nothing from an origin longer
DNSSEC_ONLINE_REPLIES: Final = 16_384  # kept in each UDP worker, with their packets: at most 15 MB
DNSSEC_ONLINE_PER_S: Final = 2_000  # new ones by UDP in each process; beyond, clients are sent to TCP
DNSSEC_LOOK_NAMES: Final = 50  # checked for old signatures before other tasks have their turn
DNSSEC_RENEW_NAMES: Final = 100  # names signed again by one command
DNSSEC_FIRST_LOOK_MS: Final = 5_000  # after the start of a node that leads, or is the first time to lead
DNSSEC_RENEW_MS: Final = 600_000  # between two checks for old signatures
DNSSEC_WARN_S: Final = 3 * 86_400  # before signatures of a presigned zone expire
DNSSEC_HASHES: Final = 4_096  # NSEC3 hashes of names that are kept
DNSSEC_ITERATIONS: Final = 150  # of NSEC3: with more, validators take a zone for unsigned
DNSSEC_SEAL_MS: Final = 5_000  # between two checks for keys encrypted with the previous cluster secret

# These relations must hold however the values above are tuned.
assert DNSSEC_ONLINE_STEP_S < DNSSEC_ONLINE_S < DNSSEC_CACHED_S
assert DNSSEC_LEAST_S < DNSSEC_REFRESH_S < DNSSEC_SIGNATURE_S - DNSSEC_SPREAD_S - DNSSEC_AHEAD_S
