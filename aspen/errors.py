"""All exceptions that Aspen raises on purpose.

::

    AspenError
    ├── InvariantViolation      a bug in Aspen: the node must stop
    ├── ConfigError             settings can't be used
    │   └── CertificateError
    ├── InputError              the sender's fault: HTTP status 400, or an RCODE
    │   ├── IdentityError, DnsWireError, RaftWireError, ZoneRuleError, MasterFileError
    │   ├── CodedInputError     PacketError, GossipError, TicketError, RelayError, HandshakeError
    │   └── CommandError        CommandTooLarge
    ├── BackupError, CannotSign
    ├── HttpError               an HTTP request is refused
    ├── StorageError            the disk or LMDB failed: StorageFull, StorageSetBack
    ├── RemovedError, DuplicateNodeError, JoinError, NetworkError
    ├── ClientError             what the HTTP client raises: one class for each kind of outcome
    └── StatusError             each class has one `code` and one HTTP status
        ├── ProposalError       a write did not certainly happen
        ├── ZoneError           what `ZoneStore` raises
        ├── ControlPlaneError   what `ClusterController` raises
        └── KeyValueStoreError  what `KeyValueStore` raises
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

_COME_BACK = (
    "To use this machine again: run `aspen cluster remove` if the node is still a member, delete its data "
    "directory with identity.key, and join as a new node"
)


class AspenError(Exception):
    """The base class."""


class CodedError(AspenError):
    """An error with several causes. `code` names the cause, for programs and counters."""

    def __init__(self, code: str, reason: str) -> None:
        super().__init__(reason)
        self.code = code


class InvariantViolation(AspenError):
    """A condition that must always hold doesn't: a bug in Aspen."""


def invariant(condition: object, message: str) -> None:
    """Raise `InvariantViolation` unless `condition` holds. Checked in production too."""
    if not condition:
        raise InvariantViolation(message)


class ConfigError(AspenError):
    """Settings can't be used. The message has all `problems`, each with the setting and its source."""

    def __init__(self, *problems: str) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems


class CertificateError(ConfigError):
    """A certificate, or its private key, can't be used."""


class RateLimited(CertificateError):
    """A certificate authority has received too many requests."""

    def __init__(self, reason: str, retry_after_s: int) -> None:
        """`retry_after_s` is 0 if the authority doesn't say when to try again."""
        super().__init__(reason)
        self.retry_after_s = retry_after_s


class CannotSign(AspenError):
    """An answer can't be signed now (`aspen.dns.dnssec.online`)."""


# --- input from outside ---------------------------------------------------------------------------


class InputError(AspenError):
    """Bytes or text from outside are invalid. Nothing was changed."""


class IdentityError(InputError):
    """Not an identity key, public key or z-base-32 text."""


class DnsWireError(InputError):
    """Not a well-formed DNS message (RFC 1035 §4). `rcode` is what to answer with."""

    def __init__(self, reason: str, rcode: int = 1) -> None:
        super().__init__(reason)
        self.rcode = rcode


class RaftWireError(InputError):
    """Not a Raft frame, or one over the limits."""


class CodedInputError(CodedError, InputError):
    """Input that can be wrong in several ways."""


class PacketError(CodedInputError):
    """Not a valid pkarr signed packet. `code` is the check that failed: `key`, `size`, `signature`,
    `timestamp` or `dns`."""


class GossipError(CodedInputError):
    """Not a gossip message, or an announcement that fails verification. `code` names the counter."""


class TicketError(CodedInputError):
    """Not a ticket, or an invalid one. `code`: `malformed`, `forged`, `expired`, `not_yet`, `foreign`."""


class RelayError(CodedInputError):
    """A relay or its client refuses the other.

    `code` is one of `malformed`, `too_large`, `version`, `wrong_name`, `wrong_key`, `not_allowed`, `full`,
    `timeout`, `replaced`, `stopping`.
    """


class HandshakeError(CodedInputError):
    """A peer failed authentication. `code` names the counter."""


class ZoneRuleError(InputError):
    """A record or name breaks a rule of authored zones. `rule` is its short name, for programs."""

    def __init__(self, rule: str, reason: str) -> None:
        super().__init__(reason)
        self.rule = rule
        self.reason = reason


class MasterFileError(InputError):
    """A master file can't be read. `line` counts from 1; 0 means the file as a whole. `rule` as for
    `ZoneRuleError`."""

    def __init__(self, line: int, reason: str, rule: str = "syntax") -> None:
        super().__init__(f"line {line}: {reason}" if line else reason)
        self.line = line
        self.reason = reason
        self.rule = rule


class CommandError(InputError):
    """Not a replicated command, or one that breaks a limit."""


class CommandTooLarge(CommandError):
    """A command is too much work for one transaction. Split into several commands, it can be done."""


# --- this node ------------------------------------------------------------------------------------


class BackupError(AspenError):
    """Not a backup, or a damaged one. `offset` is the byte of the file where that was found."""

    def __init__(self, reason: str, offset: int = 0) -> None:
        super().__init__(f"at byte {offset}: {reason}")
        self.offset = offset


class HttpError(AspenError):
    """An HTTP request is refused. `code` is the JSON `error` value, the message its `reason`. With `close`,
    the connection ends after the answer, because the bytes that follow can't be trusted."""

    def __init__(
        self,
        status: int,
        code: str,
        reason: str,
        *,
        headers: Mapping[str, str] | None = None,
        details: Mapping[str, object] | None = None,
        close: bool = False,
    ) -> None:
        """`details` are further members of the JSON answer."""
        super().__init__(reason)
        self.status = status
        self.code = code
        self.headers = headers
        self.details = details or {}
        self.close = close


class StorageError(AspenError):
    """The store failed; the write is not durable."""


class StorageFull(StorageError):
    """The disk, its quota or the map has no room for a transaction. Nothing was changed."""


class StorageSetBack(StorageError):
    """The log lacks entries that this node had acknowledged: its data is an older copy, or damaged. Its
    acknowledgements may have committed them, so it must not continue as the same member."""

    def __init__(self, last_index: int, commit_index: int) -> None:
        super().__init__(
            f"this node's data was set back, or damaged: its log ends at entry {last_index}, and it had "
            f"acknowledged entry {commit_index}. {_COME_BACK}"
        )


class RemovedError(AspenError):
    """This node was removed from its cluster. It receives no more entries and can't take part."""

    def __init__(self) -> None:
        super().__init__(f"this node was removed from its cluster. {_COME_BACK}")


class DuplicateNodeError(AspenError):
    """The cluster is connected to another process with this node's identity key."""

    def __init__(self) -> None:
        super().__init__(
            "another process runs with this node's identity key: this machine or its data directory is a "
            "clone. To use this machine, delete its data directory with identity.key, and join as a new node"
        )


class JoinError(CodedError):
    """This node can't become a member. `code`: as of `TicketError`, or `node_id_taken`, `removed` (its key),
    `wrong_cookie`, `full` (the cluster), `unreachable` (no member answered: try again), `unanswered`
    (a member was asked and may have added it: try again with the same data directory).
    """


class NetworkError(CodedError):
    """The DHT can't be asked now; nothing was changed. `code` is the JSON `error` value.

    `network_busy`: too many lookups are under way. `network_unreachable`: no DHT node answers.
    """


# --- errors with one code and one HTTP status -----------------------------------------------------


class StatusError(AspenError):
    """`code` is the JSON `error` value, `status` the HTTP status."""

    code: ClassVar[str] = "failed"
    status: ClassVar[int] = 503

    def details(self) -> dict[str, Any]:
        """Further members of the JSON answer."""
        return {}


class _Kind(NamedTuple):
    """Becomes a subclass of the class whose body it stands in."""

    code: str
    status: int
    parent: str

    def __set_name__(self, owner: type[StatusError], name: str) -> None:
        base = getattr(owner, self.parent) if self.parent else owner
        body = {"code": self.code, "status": self.status, "__module__": __name__}
        setattr(owner, name, type(f"{owner.__name__}.{name}", (base,), body))


def _kind(code: str, status: int, parent: str = "") -> Any:
    """`NotFound: ClassVar[type[E]] = _kind(…)` in the body of `E` declares the class `E.NotFound(E)`. Python
    can't write it as a nested class, because `E` doesn't exist before its body ends."""
    return _Kind(code, status, parent)


class ProposalError(StatusError):
    """A proposed write did not certainly happen."""

    code = "proposal_failed"


class NoLeader(ProposalError):
    """No leader is known here; the write was not proposed."""

    code = "no_leader"


class NotReady(ProposalError):
    """This node has not received the cluster's data yet, so it can't answer from its replica."""

    code = "not_ready"


class NotLeader(ProposalError):
    """Only the leader can do this. `leader_id` is the node id of the leader, 0 if unknown."""

    code = "not_leader"

    def __init__(self, leader_id: int) -> None:
        where = f"the leader is node {leader_id}" if leader_id else "no leader is known"
        super().__init__(f"this node is not the leader; {where}")
        self.leader_id = leader_id

    def details(self) -> dict[str, Any]:
        return {"leader_id": self.leader_id}


class Overloaded(ProposalError):
    """A bounded queue is full; the write was not proposed."""

    code = "overloaded"


class NoRoom(ProposalError):
    """This node's disk is full; the write was not proposed."""

    code = "no_room"


class LevelTooLow(ProposalError):
    """Not every member can apply such a command yet (`aspen.state.level`); the write was not proposed."""

    code = "level_too_low"


class SigningKeyUnusable(ProposalError):
    """This node can't sign for the zone; the write was not proposed. Another node may be able to."""

    code = "signing_key_unusable"


class OutcomeUnknown(ProposalError):
    """The write was proposed, but this node doesn't know whether it was or will be committed. Don't repeat it
    without an idempotency key or a condition."""

    code = "outcome_unknown"


class ZoneError(StatusError):
    """A zone was not changed. Catch it, or one of its kinds: `ZoneError.NotFound`.

    `rule` is the short name of the rule that was broken, `record` the record as its author wrote it,
    `line` its line in a master file (0: in none). `mistakes` are all those of a master file.
    """

    NotFound: ClassVar[type[ZoneError]] = _kind("no_such_zone", 404)
    Exists: ClassVar[type[ZoneError]] = _kind("zone_exists", 409)
    RuleBroken: ClassVar[type[ZoneError]] = _kind("rule_broken", 422)
    PrerequisiteFailed: ClassVar[type[ZoneError]] = _kind("prerequisite_failed", 409)
    ImportLost: ClassVar[type[ZoneError]] = _kind("import_lost", 409)
    Limit: ClassVar[type[ZoneError]] = _kind("limit", 413)
    TransferFailed: ClassVar[type[ZoneError]] = _kind("transfer_failed", 424)
    NoChange: ClassVar[type[ZoneError]] = _kind("no_such_change", 404)
    ChangedSince: ClassVar[type[ZoneError]] = _kind("changed_since", 409)
    NotKept: ClassVar[type[ZoneError]] = _kind("not_kept", 409)

    def __init__(
        self, reason: str, *, rule: str = "", record: str = "", line: int = 0, mistakes: Sequence[Any] = ()
    ) -> None:
        where = f"line {line}: " if line else ""
        what = f"in the record `{record}`: " if record else ""
        super().__init__(_printable(where + what + reason))
        self.rule = rule
        self.record = _printable(record)
        self.line = line
        self.mistakes = mistakes

    def details(self) -> dict[str, Any]:
        names = ("rule", "record", "line", "mistakes")
        return {name: value for name in names if (value := getattr(self, name))}


def _printable(text: str) -> str:
    """The text with escapes for bytes that were not text, so that every encoder takes it."""
    return text.encode("utf-8", "backslashreplace").decode()


class ControlPlaneError(StatusError):
    """What `ClusterController` raises. Catch it, or one of its kinds: `ControlPlaneError.Timeout`.

    All but `OutcomeUnknown` mean that the membership is unchanged. The exception is a `Timeout` of `init`:
    then the cluster is founded and waits for a quorum of its members. Aspen's controllers never raise
    `NotLeader`, since any member forwards a change to the leader.
    """

    InvalidRequest: ClassVar[type[ControlPlaneError]] = _kind("invalid_request", 400)
    UnknownNode: ClassVar[type[ControlPlaneError]] = _kind("unknown_node", 404, "InvalidRequest")
    NotInitialized: ClassVar[type[ControlPlaneError]] = _kind("not_initialized", 409)
    Failed: ClassVar[type[ControlPlaneError]] = _kind("failed", 409)
    Timeout: ClassVar[type[ControlPlaneError]] = _kind("timeout", 503)
    NotLeader: ClassVar[type[ControlPlaneError]] = _kind("not_leader", 503)
    OutcomeUnknown: ClassVar[type[ControlPlaneError]] = _kind("outcome_unknown", 503)


class KeyValueStoreError(StatusError):
    """What `KeyValueStore` raises. Catch it, or one of its kinds: `KeyValueStoreError.NotFound`.

    `revision` is the store's revision when the request was refused, or the oldest that can still be read; 0
    if there is none. `TooMany` means that a bounded table is full (leases, idempotency keys, watches).
    """

    NotFound: ClassVar[type[KeyValueStoreError]] = _kind("not_found", 404)
    EmptyKey: ClassVar[type[KeyValueStoreError]] = _kind("empty_key", 400)
    KeyTooLarge: ClassVar[type[KeyValueStoreError]] = _kind("key_too_large", 400)
    ValueTooLarge: ClassVar[type[KeyValueStoreError]] = _kind("value_too_large", 413)
    BatchTooLarge: ClassVar[type[KeyValueStoreError]] = _kind("batch_too_large", 413)
    ReservedKey: ClassVar[type[KeyValueStoreError]] = _kind("reserved_key", 403)
    InvalidRequest: ClassVar[type[KeyValueStoreError]] = _kind("invalid_request", 400)
    CompareFailed: ClassVar[type[KeyValueStoreError]] = _kind("compare_failed", 409)
    LeaseNotFound: ClassVar[type[KeyValueStoreError]] = _kind("lease_not_found", 404)
    NotANumber: ClassVar[type[KeyValueStoreError]] = _kind("not_a_number", 409)
    Compacted: ClassVar[type[KeyValueStoreError]] = _kind("compacted", 410)
    FutureRevision: ClassVar[type[KeyValueStoreError]] = _kind("future_revision", 409)
    ResultTooLarge: ClassVar[type[KeyValueStoreError]] = _kind("result_too_large", 413)
    RequestReused: ClassVar[type[KeyValueStoreError]] = _kind("request_reused", 409)
    TooMany: ClassVar[type[KeyValueStoreError]] = _kind("too_many", 503)
    NotLeader: ClassVar[type[KeyValueStoreError]] = _kind("not_leader", 503)
    Timeout: ClassVar[type[KeyValueStoreError]] = _kind("timeout", 503)
    OutcomeUnknown: ClassVar[type[KeyValueStoreError]] = _kind("outcome_unknown", 503)
    Failed: ClassVar[type[KeyValueStoreError]] = _kind("failed", 503)

    def __init__(self, reason: str, *, revision: int = 0) -> None:
        super().__init__(reason)
        self.revision = revision

    def details(self) -> dict[str, Any]:
        return {"revision": self.revision} if self.revision else {}

    @classmethod
    def of(cls, code: str, reason: str, revision: int) -> KeyValueStoreError:
        """The kind that a code stands for."""
        kinds = {kind.code: kind for kind in cls.__subclasses__()}
        return kinds.get(code, cls.Failed)(reason, revision=revision)


# --- the HTTP client ------------------------------------------------------------------------------


class ClientError(AspenError):
    """A request to a node failed. `status` is 0 if no answer came; `code` is the JSON `error` value;
    `mistakes` are those of a master file, as JSON."""

    def __init__(
        self, status: int, code: str, reason: str, *, mistakes: Sequence[dict[str, Any]] = ()
    ) -> None:
        super().__init__(reason)
        self.status = status
        self.code = code
        self.mistakes = mistakes


class ClientNotFound(ClientError):
    """The key, packet, zone or lease does not exist."""


class ClientCompareFailed(ClientError):
    """The key is not as the write expected; nothing was changed. `current` is the entry as JSON, None if
    there is no such key."""

    def __init__(self, status: int, code: str, reason: str, *, current: dict[str, Any] | None = None) -> None:
        super().__init__(status, code, reason)
        self.current = current


class ClientOlder(ClientError):
    """A more recent packet is stored, or was deleted; `stored_timestamp_us` is its timestamp."""

    def __init__(self, status: int, code: str, reason: str, *, stored_timestamp_us: int = 0) -> None:
        super().__init__(status, code, reason)
        self.stored_timestamp_us = stored_timestamp_us


class ClientCompacted(ClientError):
    """That revision is no longer kept; `revision` is the oldest that is."""

    def __init__(self, status: int, code: str, reason: str, *, revision: int = 0) -> None:
        super().__init__(status, code, reason)
        self.revision = revision


class ClientUnavailable(ClientError):
    """The node can't be reached or can't serve now; the request changed nothing."""


class ClientOutcomeUnknown(ClientError):
    """A write was sent, but no answer says whether it happened."""
