"""The request and response bodies of the operations on a zone's DNSSEC keys and signatures."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from aspen.errors import Message
from aspen.operations.zone_data import ParentProblem, PolicyChange

ChainState = Literal["secure", "insecure", "bogus", "unknown"]


class ChainStatus(msgspec.Struct, frozen=True):
    """How the parent's DS records compare with the keys that sign a zone."""

    state: ChainState
    """Validators reject a `bogus` zone, and treat an `insecure` one as unsigned."""
    reason: str
    since_ms: int = 0
    """When this state was first observed, or 0 if nothing has been observed."""


class KeyStatus(msgspec.Struct, frozen=True):
    tag: int
    algorithm: int
    role: str
    """`csk`, `ksk` or `zsk`."""
    published: bool
    signs: bool
    since_ms: int
    """When the key came into use, or 0 for a key imported from another server."""
    lifetime_s: int
    """The key is rolled over after this time. 0 means never."""


class StepStatus(msgspec.Struct, frozen=True):
    stage: str
    """Enabling DNSSEC has the stages `settle` and `join`. A rollover has `presign`, `publish`, `submit`,
    `resign` and `withdraw`. Disabling DNSSEC has `leave`."""
    state: Literal["done", "now", "later"]
    until_ms: int = 0
    """When the stage ends, or 0 if that isn't known yet."""
    waits_for: str = ""
    """A human-readable description of which server the stage is waiting for, and why."""
    parent_problem: ParentProblem = ""
    """Why the stage is waiting for the parent zone, if it is."""
    parent_server: str = ""
    """The parent zone's server that has this problem."""


class SigningStatus(msgspec.Struct, frozen=True):
    """The DNSSEC status of a zone."""

    zone: str
    serial: int
    signed: bool
    next: str
    """Sentences that describe the next steps, when they happen, and what they are waiting for."""
    key_tag: int = 0
    """The tag of the key that the parent zone's DS record should refer to."""
    algorithm: int = 0
    dnskey: str = ""
    """That key's DNSKEY record data, in zone file format."""
    ds: str = ""
    """The DS record data for the parent zone, in zone file format. Empty if the parent should have none."""
    renews_at_ms: int = 0
    """When the next signatures are due for renewal."""
    expires_at_ms: int = 0
    """When the earliest signature expires unless it is renewed."""
    warnings: tuple[str, ...] = ()
    """Problems with the zone's validation or its rollover, each with its remedy."""
    keys: tuple[KeyStatus, ...] = ()
    steps: tuple[StepStatus, ...] = ()
    """The stages of the most urgent process that `next` describes. Empty unless Aspen signs the zone."""
    parent: str = ""
    """The name of the parent zone, if Aspen manages the DS record there."""
    needs_signed_parent: bool = False
    """True if validators will trust the zone once its parent zone in this cluster is signed too."""
    warning_summaries: tuple[str, ...] = ()
    """`warnings` without the advice for the command line."""
    denial: Literal["", "nsec", "nsec3"] = ""
    """How the zone proves that a name doesn't exist. Empty if it is unsigned."""
    nsec3param: str = ""
    """The NSEC3PARAM record data, in zone file format, if the zone uses NSEC3."""
    had_nsec3: bool = False
    """True if the zone is unsigned, and would be signed with NSEC3 by default because it used that before."""
    chain: ChainStatus | None = None
    """The chain of trust from the parent zone. An unsigned zone has it only if its parent is checked."""
    is_paused: bool = False
    """True if the current step waits for the cluster's clock to settle."""
    parent_servers: tuple[str, ...] = ()
    """The servers that the policy names to be queried for the DS record."""

    def with_warnings(self, *messages: Message) -> SigningStatus:
        return msgspec.structs.replace(
            self,
            warnings=(*self.warnings, *(message.reason for message in messages)),
            warning_summaries=(*self.warning_summaries, *(message.summary for message in messages)),
        )


class SigningKeyDetails(msgspec.Struct, frozen=True, omit_defaults=True):
    tag: int
    algorithm: int
    role: str
    """`csk`, `ksk` or `zsk`."""
    dnskey: str
    """The DNSKEY record data, in zone file format."""
    ds: str = ""
    private_key: bytes = b""


class ImportedKeys(msgspec.Struct, frozen=True, omit_defaults=True):
    keys: tuple[SigningKeyDetails, ...]
    warnings: tuple[str, ...] = ()
    """Differences between these keys and those with which the previous server signed the zone."""


class SigningStep(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    step: Literal["secure", "resume", "rollover", "check-parent", "ds-seen", "key-seen"] = "secure"
    policy: PolicyChange = PolicyChange()
    """The key types and lifetimes for `secure` and `resume`. A signed zone rolls its keys over to match."""
    role: Literal["csk", "ksk", "zsk"] = "csk"
    """The keys that `rollover` replaces. `csk` means all keys."""


class ImportedKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    private_key: bytes
    """The private key in base64: 32 or 48 octets as in a `.private` file, or PKCS #8 for RSA."""
    algorithm: int = 13
    role: Literal["csk", "ksk", "zsk"] = "csk"


class KeyImport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    keys: Annotated[tuple[ImportedKey, ...], msgspec.Meta(max_length=2)]
    """A CSK, or a KSK and a ZSK."""


class KeyList(msgspec.Struct, frozen=True):
    keys: tuple[SigningKeyDetails, ...]
