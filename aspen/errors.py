"""The exceptions that cross package boundaries, including all those of the public Python API.

A few exceptions that are only used within one package are defined there instead.

::

    AspenError
    ├── InvariantViolation      a bug in Aspen; the node must stop
    ├── ConfigError             invalid settings
    │   └── CertificateError, BindError
    ├── InputError              invalid input, answered with HTTP status 400 or an RCODE
    │   ├── FieldError, IdentityError, DnsWireError, RaftWireError, ZoneRuleError, MasterFileError
    │   ├── CodedInputError     PacketError, GossipError, TicketError, RelayError, HandshakeError
    │   └── CommandError        CommandTooLarge
    ├── BackupError, CannotSign
    ├── HttpError               a rejected HTTP request
    │   └── ViewError, ForwardError, CheckError   raised by `ViewClient`, `ForwardClient` and `CheckClient`
    ├── StorageError            a disk or LMDB failure: StorageFull, StoreDamaged, StorageSetBack
    ├── RemovedError, DuplicateNodeError, JoinError, NetworkError
    ├── ClientError             raised by `aspen.client`, with a subclass for each outcome
    └── StatusError             each subclass has a fixed `code` and HTTP status
        ├── ProposalError       a write failed, or its outcome is unknown
        ├── ZoneError           raised by `ZoneStore`
        ├── ControlPlaneError   raised by `ClusterController`
        └── KeyValueStoreError  raised by `KeyValueStore`
"""

from __future__ import annotations

import errno
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

NOT_INITIALIZED = (
    "not initialized: this node has no cluster's data yet. If it is starting or joining, wait or try another "
    "node. To join an existing cluster, use --ticket. Only if no cluster exists yet, create one with --init "
    "or `aspen cluster init` (in Python, `RaftControlClient.init`)"
)
"""The reason why an empty node can't serve a request, with the missing step.

A node that is joining or has lost its disk is empty too. Initializing it would create a second cluster.
"""

_REJOIN_HINT = (
    "To use this machine again: run `aspen cluster remove` if the node is still a member, delete its data "
    "directory with identity.key, and join as a new node"
)


_TRANSIENT_BIND_ERRNOS = (
    errno.EADDRNOTAVAIL,
    errno.ENODEV,
    errno.ENETDOWN,
    errno.ENOBUFS,
    errno.ENOMEM,
    errno.EMFILE,
    errno.ENFILE,
)
"""The bind errors that say nothing about the settings. A port that is in use is a configuration error."""


class Message(NamedTuple):
    """The two wordings of an error or finding. Where they are the same, a plain string will do.

    To keep both when you convert an error to another, pass on `error.message` instead of `str(error)`.
    """

    reason: str
    """The full text, which may name commands and flags."""
    summary: str
    """The text without the advice for the command line, for clients such as the dashboard."""

    def __str__(self) -> str:
        return self.reason

    @staticmethod
    def of(text: str | Message) -> Message:
        return text if isinstance(text, Message) else Message(text, text)


def with_advice(summary: str, advice: str) -> Message:
    """Return a message that ends in advice for the command line. `advice` starts with its own separator."""
    return Message(summary + advice, summary)


class AspenError(Exception):
    """Base class of Aspen's exceptions. The argument is a string or a `Message`."""

    _summary = ""

    def __init__(self, *args: object) -> None:
        if args and isinstance(args[0], Message):
            self._summary = args[0].summary
            args = (args[0].reason, *args[1:])
        super().__init__(*args)

    @property
    def message(self) -> Message:
        return Message(str(self), self._summary or str(self))

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, unpickling passes `args` to the constructor, but most subclasses take other arguments.
        return _restore_error, (type(self), self.args), vars(self)


def _restore_error(kind: type[AspenError], args: tuple[object, ...]) -> AspenError:
    return kind.__new__(kind, *args)


class CodedError(AspenError):
    """An error with several possible causes. `code` identifies the cause for programs and metrics."""

    def __init__(self, code: str, reason: str) -> None:
        super().__init__(reason)
        self.code = code


class InvariantViolation(AspenError):
    """An internal invariant was violated. This indicates a bug in Aspen."""


def invariant(condition: object, message: str) -> None:
    """Raise `InvariantViolation` if `condition` is false. Unlike `assert`, this is never optimized away."""
    if not condition:
        raise InvariantViolation(message)


class ConfigError(AspenError):
    """The configuration is invalid. `problems` has one message per error, naming its setting and source."""

    def __init__(self, *problems: str) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems


class BindError(ConfigError):
    """A listener can't be bound. `is_transient` is true if a retry may succeed with the same settings."""

    def __init__(self, message: str, cause: OSError, remedy: str | None = None, *, setting: str = "") -> None:
        """`setting` is the one that chooses the port."""
        if not remedy and setting and cause.errno == errno.EADDRINUSE:
            remedy = f"stop the program that has the port, or change {setting} (port 0 selects any free one)"
        super().__init__(f"{message}: {cause}: {remedy}" if remedy else f"{message}: {cause}")
        self.is_transient = cause.errno in _TRANSIENT_BIND_ERRNOS


class CertificateError(ConfigError):
    """A certificate or its private key is unusable."""


class RateLimited(CertificateError):
    """The CA rejected a request because of its rate limit."""

    def __init__(self, reason: str, retry_after_s: int) -> None:
        """`retry_after_s` is 0 if the CA didn't say when to retry."""
        super().__init__(reason)
        self.retry_after_s = retry_after_s


class CaUnavailable(CertificateError):
    """A request to the CA failed in a way that often passes: a server error, a lost connection, or a 404."""

    def __init__(self, reason: str, status: int = 0) -> None:
        """`status` is the HTTP status, or 0 if there was no response."""
        super().__init__(reason)
        self.status = status


class CannotSign(AspenError):
    """A response (see `aspen.dns.dnssec.online`) or a zone can't be signed at the moment."""


# --- invalid input --------------------------------------------------------------------------------


class InputError(AspenError):
    """External input is invalid. Nothing was changed."""


class FieldError(InputError):
    """One field of a request is invalid. `field` is its name, so that a form can point to it."""

    def __init__(self, field: str, reason: str | Message) -> None:
        super().__init__(reason)
        self.field = field


class IdentityError(InputError):
    """An identity key, a public key or a z-base-32 string is invalid."""


class DnsWireError(InputError):
    """A DNS message is malformed (RFC 1035 §4). `rcode` is the response code, FORMERR by default."""

    def __init__(self, reason: str, rcode: int = 1) -> None:
        super().__init__(reason)
        self.rcode = rcode


class ProxyHeaderError(InputError):
    """A load balancer's PROXY header is missing or malformed."""


class RaftWireError(InputError):
    """A Raft frame is malformed or exceeds a limit."""


class CodedInputError(CodedError, InputError):
    """Invalid input, with a `code` that identifies what is wrong."""


class PacketError(CodedInputError):
    """A pkarr signed packet is invalid.

    `code` names the check that failed: `key`, `size`, `signature`, `timestamp` or `dns`.
    """


class GossipError(CodedInputError):
    """A gossip message is malformed, or an announcement failed verification. `code` is a metric label."""


class TicketError(CodedInputError):
    """A join ticket is invalid.

    `code` is `malformed`, `forged`, `expired`, `not_yet` (not valid yet) or `foreign` (for another cluster).
    """


class RelayError(CodedInputError):
    """A NAT relay rejected a client, or a client rejected the relay.

    `code` is one of `malformed`, `too_large`, `version`, `wrong_name`, `wrong_key`, `not_allowed`, `full`,
    `timeout`, `replaced`, `stopping`.
    """


class HandshakeError(CodedInputError):
    """A peer failed authentication. `code` identifies the reason in the node's status and metrics."""


class ZoneRuleError(InputError):
    """A record or name violates a rule for primary zones. `rule` is the rule's machine-readable name."""

    def __init__(self, rule: str, reason: str | Message) -> None:
        super().__init__(reason)
        self.rule = rule
        self.reason = str(reason)


class MasterFileError(InputError):
    """A zone file (a "master file" in RFC 1035) can't be parsed.

    `line` starts at 1, and is 0 for an error in the file as a whole. `rule` is as in `ZoneRuleError`.
    """

    def __init__(self, line: int, reason: str | Message, rule: str = "syntax") -> None:
        self.reason, self.summary = Message.of(reason)
        prefix = f"line {line}: " if line else ""
        super().__init__(Message(prefix + self.reason, prefix + self.summary))
        self.line = line
        self.rule = rule


class CommandError(InputError):
    """A replicated command is malformed or exceeds a limit."""


class CommandTooLarge(CommandError):
    """A command is too large for one transaction. It can succeed if it is split into smaller commands."""


# --- errors of the local node ---------------------------------------------------------------------


class BackupError(AspenError):
    """A file is not a backup, or is damaged. `offset` is the byte position at which this was detected."""

    def __init__(self, reason: str, offset: int = 0) -> None:
        super().__init__(f"at byte {offset}: {reason}")
        self.offset = offset


class HttpError(AspenError):
    """An HTTP request is rejected.

    In the JSON response, `code` becomes `error`, the message becomes `reason` and `summary`, and `details`
    adds further fields. Set `close` to close the connection after the response. This is needed if the
    remaining bytes on the connection can't be trusted to start a new request.
    """

    def __init__(
        self,
        status: int,
        code: str,
        reason: str | Message,
        *,
        headers: Mapping[str, str] | None = None,
        details: Mapping[str, object] | None = None,
        close: bool = False,
    ) -> None:
        super().__init__(reason)
        self.status = status
        self.code = code
        self.headers = headers
        self.details = details or {}
        self.close = close


class StorageError(AspenError):
    """The store failed, so the write is not durable."""


class StorageFull(StorageError):
    """The disk, the disk quota or the LMDB map is full. Nothing was changed."""


class StoreDamaged(StorageError):
    """A scan has found that the store's file no longer contains what was written to it."""


class StorageSetBack(StorageError):
    """The Raft log is missing entries that this node has acknowledged.

    The data directory was rolled back to an older copy, or is damaged. The leader may have committed those
    entries based on this node's acknowledgement, so the node must not continue as the same member.
    """

    def __init__(self, last_index: int, commit_index: int) -> None:
        super().__init__(
            f"this node's data was rolled back or is damaged: its log ends at entry {last_index}, but it had "
            f"acknowledged entry {commit_index}. {_REJOIN_HINT}"
        )


class RemovedError(AspenError):
    """This node was removed from its cluster and no longer receives log entries."""

    def __init__(self) -> None:
        super().__init__(f"this node was removed from its cluster. {_REJOIN_HINT}")


class DuplicateNodeError(AspenError):
    """The cluster is already connected to another process that has this node's identity key."""

    def __init__(self) -> None:
        super().__init__(
            "another process runs with this node's identity key: this machine or its data directory is a "
            "clone. To use this machine, delete its data directory with identity.key, and join as a new node"
        )


class JoinError(CodedError):
    """This node failed to join a cluster.

    `code` is one of the `TicketError` codes, or one of these:

    - `node_id_taken`: another member has this node ID.
    - `removed`: this node's identity key was removed from the cluster.
    - `wrong_cookie`: the cluster has a different cluster secret.
    - `full`: the cluster has the maximum number of members.
    - `unreachable`: no member responded. Try again.
    - `unanswered`: a member received the request and may have added this node. Try again with the same data
      directory.
    """


class NetworkError(CodedError):
    """The DHT can't be queried at the moment. Nothing was changed.

    `code` becomes `error` in the JSON response. It is `network_busy` if too many lookups are in progress, and
    `network_unreachable` if too few DHT nodes respond.
    """


# --- errors with a fixed code and HTTP status -----------------------------------------------------


class StatusError(AspenError):
    """An error that maps to an HTTP response, with the status `status` and the JSON `error` value `code`."""

    code: ClassVar[str] = "failed"
    status: ClassVar[int] = 503

    def details(self) -> dict[str, Any]:
        """Return additional fields for the JSON response."""
        return {}


class _SubclassSpec(NamedTuple):
    """The placeholder that `_subclass` returns.

    Python calls `__set_name__` once the enclosing class has been created. That method creates the subclass
    and puts it in the placeholder's place.
    """

    code: str
    status: int
    parent: str

    def __set_name__(self, owner: type[AspenError], name: str) -> None:
        base = getattr(owner, self.parent) if self.parent else owner
        body = {"code": self.code, "status": self.status, "__module__": __name__}
        setattr(owner, name, type(f"{owner.__name__}.{name}", (base,), body))


def _subclass(code: str, status: int, parent: str = "") -> Any:
    """Declare an exception that is both an attribute and a subclass of the class being defined.

    For example, `NotFound = _subclass(…)` in the body of `E` creates `E.NotFound`, which inherits from `E`. A
    nested class statement can't do that, because `E` doesn't exist until its body has run. To inherit from a
    sibling instead, pass its name as `parent`.
    """
    return _SubclassSpec(code, status, parent)


class ProposalError(StatusError):
    """A write failed, or its outcome is unknown. The subclass says which."""

    code = "proposal_failed"


class NoLeader(ProposalError):
    """This node doesn't know of a leader, or has just lost it. Nothing was written."""

    code = "no_leader"


class NotReady(ProposalError):
    """This node has not received the cluster's data yet, so it can't serve reads from its replica."""

    code = "not_ready"


class NotLeader(ProposalError):
    """The operation requires the leader. `leader_id` is the leader's node ID, or 0 if it is unknown."""

    code = "not_leader"

    def __init__(self, leader_id: int) -> None:
        hint = f"the leader is node {leader_id}" if leader_id else "no leader is known"
        super().__init__(f"this node is not the leader; {hint}")
        self.leader_id = leader_id

    def details(self) -> dict[str, Any]:
        return {"leader_id": self.leader_id}


class Overloaded(ProposalError):
    """A queue is full. Nothing was written."""

    code = "overloaded"


class NoRoom(ProposalError):
    """This node's disk is full. The write was not proposed."""

    code = "no_room"


class LevelTooLow(ProposalError):
    """The cluster's feature level is too low for this write.

    At least one member runs a version that can't apply it. The write was not proposed.
    """

    code = "level_too_low"


class SigningKeyUnusable(ProposalError):
    """This node can't sign the zone, although another node may be able to. The write was not proposed."""

    code = "signing_key_unusable"


class OutcomeUnknown(ProposalError):
    """The write was proposed, but this node doesn't know whether it was or will be committed.

    Retry it only with an idempotency key or a precondition.
    """

    code = "outcome_unknown"


class ZoneError(StatusError):
    """A zone operation failed, and the zone was not changed.

    The subclasses are attributes of this class, such as `ZoneError.NotFound`. The less obvious ones are:

    - `ImportLost`: the records uploaded for an import were discarded, so the import must be restarted.
    - `NoChange`: the zone's history has no such change.
    - `ChangedSince`: a change can't be undone, because a later change touched the same records.
    - `NotKept`: the history no longer has the data that is needed to undo a change.

    `rule` is the machine-readable name of the violated rule. `record` is the offending record as it was
    submitted, and `line` is its line number in a zone file (0 if it didn't come from one). `mistakes` lists
    all errors found in a zone file. `field` is the name of an invalid setting, `data` for a record's data,
    or `view` if it is a variant's view that doesn't exist.
    """

    NotFound: ClassVar[type[ZoneError]] = _subclass("no_such_zone", 404)
    Exists: ClassVar[type[ZoneError]] = _subclass("zone_exists", 409)
    RuleBroken: ClassVar[type[ZoneError]] = _subclass("rule_broken", 422)
    PrerequisiteFailed: ClassVar[type[ZoneError]] = _subclass("prerequisite_failed", 409)
    ImportLost: ClassVar[type[ZoneError]] = _subclass("import_lost", 409)
    Limit: ClassVar[type[ZoneError]] = _subclass("limit", 413)
    TransferFailed: ClassVar[type[ZoneError]] = _subclass("transfer_failed", 424)
    NoChange: ClassVar[type[ZoneError]] = _subclass("no_such_change", 404)
    ChangedSince: ClassVar[type[ZoneError]] = _subclass("changed_since", 409)
    NotKept: ClassVar[type[ZoneError]] = _subclass("not_kept", 409)

    def __init__(
        self,
        reason: str | Message,
        *,
        rule: str = "",
        record: str = "",
        line: int = 0,
        mistakes: Sequence[Any] = (),
        field: str = "",
    ) -> None:
        line_prefix = f"line {line}: " if line else ""
        record_prefix = f"in the record `{record}`: " if record else ""
        text, summary = Message.of(reason)
        super().__init__(Message(_printable(line_prefix + record_prefix + text), _printable(summary)))
        self.rule = rule
        self.record = _printable(record)
        self.line = line
        self.mistakes = mistakes
        self.field = field

    def details(self) -> dict[str, Any]:
        fields = {
            "rule": self.rule,
            "record": self.record,
            "line": self.line,
            "mistakes": self.mistakes,
            "field": self.field,
        }
        return {name: value for name, value in fields.items() if value}


def _printable(text: str) -> str:
    """Escape the surrogates that stand for undecodable bytes, so that the text can be encoded as UTF-8."""
    return text.encode("utf-8", "backslashreplace").decode()


class ControlPlaneError(StatusError):
    """A `ClusterController` operation failed.

    The subclasses are attributes of this class, such as `ControlPlaneError.Timeout`.

    The membership is unchanged after any of these errors except `OutcomeUnknown`. There is one special case:
    if `init` raises `Timeout`, the cluster has been bootstrapped and is waiting for a quorum. Aspen's own
    controllers never raise `NotLeader`, because every member forwards changes to the leader.
    """

    InvalidRequest: ClassVar[type[ControlPlaneError]] = _subclass("invalid_request", 400)
    UnknownNode: ClassVar[type[ControlPlaneError]] = _subclass("unknown_node", 404, parent="InvalidRequest")
    NotInitialized: ClassVar[type[ControlPlaneError]] = _subclass("not_initialized", 409)
    Failed: ClassVar[type[ControlPlaneError]] = _subclass("failed", 409)
    Timeout: ClassVar[type[ControlPlaneError]] = _subclass("timeout", 503)
    NotLeader: ClassVar[type[ControlPlaneError]] = _subclass("not_leader", 503)
    OutcomeUnknown: ClassVar[type[ControlPlaneError]] = _subclass("outcome_unknown", 503)


class KeyValueStoreError(StatusError):
    """A `KeyValueStore` operation failed.

    The subclasses are attributes of this class, such as `KeyValueStoreError.NotFound`. `TooMany` means that
    the limit on leases, idempotency keys or watches has been reached. `RequestReused` means that the
    idempotency key was already used for a different request.

    `revision` is the store's revision at the time the request was rejected. For `Compacted`, it is instead
    the oldest revision that can still be read. It is 0 if the error has no associated revision.
    """

    NotFound: ClassVar[type[KeyValueStoreError]] = _subclass("not_found", 404)
    EmptyKey: ClassVar[type[KeyValueStoreError]] = _subclass("empty_key", 400)
    KeyTooLarge: ClassVar[type[KeyValueStoreError]] = _subclass("key_too_large", 400)
    ValueTooLarge: ClassVar[type[KeyValueStoreError]] = _subclass("value_too_large", 413)
    BatchTooLarge: ClassVar[type[KeyValueStoreError]] = _subclass("batch_too_large", 413)
    ReservedKey: ClassVar[type[KeyValueStoreError]] = _subclass("reserved_key", 403)
    InvalidRequest: ClassVar[type[KeyValueStoreError]] = _subclass("invalid_request", 400)
    CompareFailed: ClassVar[type[KeyValueStoreError]] = _subclass("compare_failed", 409)
    LeaseNotFound: ClassVar[type[KeyValueStoreError]] = _subclass("lease_not_found", 404)
    NotANumber: ClassVar[type[KeyValueStoreError]] = _subclass("not_a_number", 409)
    Compacted: ClassVar[type[KeyValueStoreError]] = _subclass("compacted", 410)
    FutureRevision: ClassVar[type[KeyValueStoreError]] = _subclass("future_revision", 409)
    ResultTooLarge: ClassVar[type[KeyValueStoreError]] = _subclass("result_too_large", 413)
    RequestReused: ClassVar[type[KeyValueStoreError]] = _subclass("request_reused", 409)
    TooMany: ClassVar[type[KeyValueStoreError]] = _subclass("too_many", 503)
    NotLeader: ClassVar[type[KeyValueStoreError]] = _subclass("not_leader", 503)
    Timeout: ClassVar[type[KeyValueStoreError]] = _subclass("timeout", 503)
    OutcomeUnknown: ClassVar[type[KeyValueStoreError]] = _subclass("outcome_unknown", 503)
    Failed: ClassVar[type[KeyValueStoreError]] = _subclass("failed", 503)

    def __init__(self, reason: str, *, revision: int = 0) -> None:
        super().__init__(reason)
        self.revision = revision

    def details(self) -> dict[str, Any]:
        return {"revision": self.revision} if self.revision else {}

    @classmethod
    def of(cls, code: str, reason: str, revision: int) -> KeyValueStoreError:
        """Create an instance of the subclass that has this error code, or of `Failed` if none does."""
        subclasses = {subclass.code: subclass for subclass in cls.__subclasses__()}
        return subclasses.get(code, cls.Failed)(reason, revision=revision)


class _FixedHttpError(HttpError):
    """A domain error whose class fixes its code and status.

    It would be a `StatusError`, except that the public API promises callers an `HttpError`.
    """

    code = "failed"
    status = 503

    def __init__(self, reason: str) -> None:
        super().__init__(self.status, self.code, reason)


class ViewError(_FixedHttpError):
    """An operation on a view failed, and nothing was changed. This is a subclass of `HttpError`."""

    NotFound: ClassVar[type[ViewError]] = _subclass("not_found", 404)
    """There is no such view."""
    Conflict: ClassVar[type[ViewError]] = _subclass("view_conflict", 409)
    """A network, key or secondary belongs to another view, or other clients keep changing the views."""
    InUse: ClassVar[type[ViewError]] = _subclass("view_in_use", 409)
    """The view can't be deleted, because a variant, a zone or a forwarding rule needs it."""
    KeyInUse: ClassVar[type[ViewError]] = _subclass("key_in_use", 409)
    """A TSIG key can't be removed, because a view lists it."""


class ForwardError(_FixedHttpError):
    """An operation on a forwarding rule failed, and changed nothing. This is a subclass of `HttpError`."""

    NotFound: ClassVar[type[ForwardError]] = _subclass("not_found", 404)
    """There is no such rule."""
    Conflict: ClassVar[type[ForwardError]] = _subclass("forward_conflict", 409)
    """The domain has several rules and no view was given, or other clients keep changing the rules."""


class CheckError(_FixedHttpError):
    """An operation on a health check failed, and nothing was changed. This is a subclass of `HttpError`."""

    NotFound: ClassVar[type[CheckError]] = _subclass("not_found", 404)
    """The service has no checked addresses."""
    Taken: ClassVar[type[CheckError]] = _subclass("taken", 409)
    """An instance that registered itself has the ID that a checked address would get."""


# --- the HTTP client ------------------------------------------------------------------------------


class ClientError(AspenError):
    """A request to a node failed.

    `status` is the HTTP status, or 0 if there was no response. `code` is the `error` field of the JSON
    response. For a rejected zone file, `mistakes` lists its errors as JSON objects. `field` names the input
    that is invalid or doesn't exist, if the node says which. `rule` is the zone rule that was violated.
    """

    def __init__(
        self,
        status: int,
        code: str,
        reason: str,
        *,
        mistakes: Sequence[dict[str, Any]] = (),
        field: str = "",
        rule: str = "",
    ) -> None:
        super().__init__(reason)
        self.status = status
        self.code = code
        self.mistakes = mistakes
        self.field = field
        self.rule = rule


class ClientNotFound(ClientError):
    """The key, packet, zone or lease does not exist."""


class ClientCompareFailed(ClientError):
    """The precondition of a write was not met, so nothing was changed.

    `entry` is the key's current `KvEntry`, or None if the key doesn't exist. `current` is the same as a JSON
    object, with base64 text.
    """

    entry: Any = None  # This module is below the one that defines `KvEntry`.

    def __init__(self, status: int, code: str, reason: str, *, current: dict[str, Any] | None = None) -> None:
        super().__init__(status, code, reason)
        self.current = current


class ClientOlder(ClientError):
    """A pkarr packet was rejected because it is older than the last one published for its key.

    `stored_timestamp_us` is the timestamp of the newer packet. That packet itself may have been deleted
    since.
    """

    def __init__(self, status: int, code: str, reason: str, *, stored_timestamp_us: int = 0) -> None:
        super().__init__(status, code, reason)
        self.stored_timestamp_us = stored_timestamp_us


class ClientCompacted(ClientError):
    """The requested revision has been compacted. `revision` is the oldest one that is still available."""

    def __init__(self, status: int, code: str, reason: str, *, revision: int = 0) -> None:
        super().__init__(status, code, reason)
        self.revision = revision


class ClientUnavailable(ClientError):
    """The node is unreachable or temporarily unable to serve the request. Nothing was changed."""


class ClientOutcomeUnknown(ClientError):
    """A write was sent, but it is unknown whether it was applied.

    `idempotency_key` is set if the block of `idempotent_writes` can safely be run again with that key.
    `is_resumable` is set if the operation needs no key, because a repeat does only what is still missing.
    """

    idempotency_key: str | None = None
    is_resumable: bool = False
