"""The requests of Aspen's HTTP interface, and what the answers mean.

`KvCalls` has the key-value store's, `NodeCalls` also those that concern one node, `zones.py` those of zones.
A client inherits the first or second and sends them. Keys and values are bytes. Every method raises a kind of
`ClientError`.
"""

from __future__ import annotations

import os
import re
from collections.abc import AsyncGenerator, AsyncIterable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar
from urllib.parse import quote, urlsplit

import msgspec

from aspen import errors
from aspen.base.aliases import renamed_keyword
from aspen.base.files import UNDECODABLE
from aspen.limits import CLIENT_REQUEST_MS, CONTROL_MS, KV_SCAN_DEFAULT, PROFILE_ASK_MS
from aspen.operations import Operation, admin, kv, kv_types, pkarr, zones

if TYPE_CHECKING:
    from yarl import URL

T = TypeVar("T")
Query = Mapping[str, str | bytes]
Json = dict[str, Any]

accepts_once: Final = renamed_keyword("once", "idempotency_key")

DEFAULT_ADDR: Final = "http://127.0.0.1:8080"

# Codes which say that the node changed nothing (`aspen.errors.ProposalError`).
_NOT_PROPOSED: Final = {
    "no_leader",
    "not_leader",
    "overloaded",
    "no_room",
    "level_too_low",
    "signing_key_unusable",
    "not_ready",
}
_NOTHING_DONE: Final = _NOT_PROPOSED | {"timeout", "unavailable", "too_many", "future_revision"}
_NOT_FOUND: Final = frozenset(
    {"not_found", "no_such_zone", "no_such_change", "lease_not_found", "unknown_node", "http_404"}
)


_HOST: Final = re.compile(r"[\w.-]+|[0-9a-f:.]+(%\w+)?")
_SHOWN_CHARS: Final = 300  # of an address that is none


class NodeUrl(NamedTuple):
    """Where a node answers."""

    scheme: str
    host: str
    port: int | None

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}://{host}" + ("" if self.port is None else f":{self.port}")


def parse_url(text: str) -> NodeUrl:
    """Read a node's base URL; `host:port` means http. Raises `ConfigError`."""
    try:
        url = urlsplit(text if "://" in text else f"http://{text}")
        found = NodeUrl(url.scheme, url.hostname or "", url.port)
        found.host.encode("idna")  # as the resolver does, which takes no label beyond 63 octets
    except ValueError:
        found = NodeUrl("", "", None)
    if found.scheme not in ("http", "https") or not _HOST.fullmatch(found.host):
        raise errors.ConfigError(f"not the address of a node: {text[:_SHOWN_CHARS]!r} (as in {DEFAULT_ADDR})")
    return found


class HttpAnswer(NamedTuple):
    """An answer of 200 to 299."""

    body: bytes
    revision: int
    """The key-value store's revision; 0 if the answer doesn't have it."""

    def read(self, kind: type[T]) -> T:
        """Its JSON. Raises `ClientError` if no Aspen node answers like this."""
        try:
            return msgspec.json.decode(self.body or b"{}", type=kind)
        except UNDECODABLE as error:
            raise errors.ClientError(200, "bad_answer", f"not the answer of an Aspen node: {error}") from None


class _Problem(msgspec.Struct):
    error: str = "failed"
    reason: str = ""
    revision: int = 0
    current: dict[str, Any] | None = None
    stored_timestamp_us: int = 0
    mistakes: list[dict[str, Any]] = []


def refusal(status: int, answer: bytes, writes: bool, path: str = "") -> errors.ClientError:
    """The error that an answer of 300 or more stands for."""
    try:
        problem = msgspec.json.decode(answer, type=_Problem)
    except UNDECODABLE:
        problem = _Problem(f"http_{status}", f"HTTP status {status}, and not the answer of an Aspen node")
        if status == 404 and path.startswith("/v1/"):
            # Another server doesn't know this route: the key or zone may well exist.
            return errors.ClientUnavailable(status, problem.error, problem.reason)
    code, reason = problem.error, problem.reason or problem.error
    if status == 404 and code in _NOT_FOUND:
        return errors.ClientNotFound(status, code, reason)
    if code == "compare_failed":
        return errors.ClientCompareFailed(status, code, reason, current=problem.current)
    if code == "older":
        return errors.ClientOlder(status, code, reason, stored_timestamp_us=problem.stored_timestamp_us)
    if code == "compacted":
        return errors.ClientCompacted(status, code, reason, revision=problem.revision)
    if code == "outcome_unknown":
        return errors.ClientOutcomeUnknown(status, code, reason)
    if code in _NOTHING_DONE or status == 429:
        return errors.ClientUnavailable(status, code, reason)
    if status >= 500:
        # An unknown error leaves open whether a write happened.
        return (errors.ClientOutcomeUnknown if writes else errors.ClientUnavailable)(status, code, reason)
    return errors.ClientError(status, code, reason, mistakes=problem.mistakes)


def sendable(what: str, text: str) -> str:
    """The text, if it can be a header's value. Raises `ConfigError`, without it: it may be a secret."""
    if not text.isprintable():
        raise errors.ConfigError(f"{what} has a line break or another unprintable character")
    return text


def path_of(operation: Operation, *names: str | bytes | int) -> str:
    """The path of an operation. The names stand for its parameter."""
    spelled = [quote(str(name) if isinstance(name, int) else name, safe="") for name in names]
    # Bare dots would be taken for steps in the path.
    text = "/".join(each if each.strip(".") else each.replace(".", "%2E") for each in spelled)
    return operation.path.format_map({each.name: text for each in operation.in_path})


def query_of(operation: Operation, **given: object) -> dict[str, str | bytes]:
    """The query of an operation; `from_` is `from`. None isn't sent, nor is False unless the default is True.
    Raises `TypeError` for a parameter that the operation doesn't declare."""
    defaults = {each.name: each.default for each in operation.parameters if each.where == "query"}
    query: dict[str, str | bytes] = {}
    for keyword, value in given.items():
        name = keyword.removesuffix("_")
        if name not in defaults:
            raise TypeError(f"{operation.route} has no parameter {name!r}")
        if isinstance(value, bool):
            value = "true" if value else "false" if defaults[name] else None
        if value is not None:
            query[name] = value if isinstance(value, bytes) else str(value)
    return query


def target(path: str, query: Query | None) -> str:
    tail = "&".join(f"{name}={quote(value, safe='')}" for name, value in (query or {}).items())
    return path + ("?" + tail if tail else "")


# --- no answer --------------------------------------------------------------------------------


def unreachable(base: object, error: OSError) -> errors.ClientUnavailable:
    """There is no connection: nothing was sent, so nothing happened."""
    code = error.errno
    # In the system's words; resolvers have negative codes of their own.
    why = os.strerror(code) if code is not None and code > 0 else error.strerror or str(error)
    return errors.ClientUnavailable(0, "unreachable", f"no node answers at {base}: {why}")


def no_tls(base: object, cause: Exception) -> errors.ClientUnavailable:
    why = getattr(cause, "verify_message", "") or getattr(cause, "reason", "") or cause
    return errors.ClientUnavailable(0, "certificate", f"no TLS with {base}: {why}")


def unanswered(base: object, method: str, error: Exception) -> errors.ClientError:
    """The request was sent, or a part of it."""
    why = "it took too long" if isinstance(error, TimeoutError) else str(error)
    reason = f"{base} gave no answer: {why or type(error).__name__}"
    if method not in ("GET", "HEAD"):
        return errors.ClientOutcomeUnknown(0, "outcome_unknown", reason)
    return errors.ClientUnavailable(0, "unreachable", reason)


def compare(key: bytes, **condition: Any) -> dict[str, Any]:
    """A condition of a transaction: `compare(b"k", value=b"v")`, `compare(b"k", mod_revision=0)`,
    `compare(b"k", version=3, is_=">")`, `compare(b"k", exists=True)`."""
    relation = condition.pop("is_", "=")
    return {"key": key, "is": relation, **condition}


def op_get(key: bytes) -> dict[str, Any]:
    return {"op": "get", "key": key}


def op_put(key: bytes, value: bytes, lease: int = 0) -> dict[str, Any]:
    return {"op": "put", "key": key, "value": value, "lease": lease}


def op_delete(key: bytes) -> dict[str, Any]:
    return {"op": "delete", "key": key}


class KvCalls:
    """The calls. `idempotency_key` is an idempotency key: a write that is sent again with the same key is
    done once."""

    async def call(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        *,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        repeat: bool = False,
        timeout_ms: int | None = None,
    ) -> HttpAnswer:
        """Send a request and return the answer, within `timeout_ms` or the client's own limit. `repeat` says
        that the request may be carried out twice: without an answer, another node may be asked."""
        raise NotImplementedError

    @accepts_once
    async def perform(
        self,
        operation: Operation,
        kind: type[T],
        *names: str | bytes | int,
        body: Any = None,
        headers: Mapping[str, str] | None = None,
        idempotency_key: str | None = None,
        timeout_ms: int | None = None,
        **query: object,
    ) -> T:
        """Send an operation, with `names` in its path, and read its answer as `kind`. The body becomes JSON
        unless the operation takes bytes as they are."""
        if operation.body is not None and not isinstance(operation.body.kind, Mapping):
            body = msgspec.json.encode(body)
        answer = await self.call(
            operation.method,
            path_of(operation, *names),
            query_of(operation, **query),
            body=body,
            headers=headers
            if idempotency_key is None
            else {**(headers or {}), kv.ONCE.name: idempotency_key},
            repeat=operation.repeatable,
            timeout_ms=timeout_ms,
        )
        return answer.read(kind)

    def kv_watch(
        self, prefix: bytes = b"", *, key: bytes | None = None, start: int | None = None
    ) -> AsyncGenerator[kv_types.Changes, None]:
        raise NotImplementedError

    # --- one key ------------------------------------------------------------------------------

    async def kv_get(
        self, key: bytes, consistency: str = "consistent", *, revision: int | None = None
    ) -> kv_types.KvEntry:
        """Raises `ClientNotFound` if there is no such key."""
        return await self.perform(kv.GET, kv_types.KvEntry, key, consistency=consistency, revision=revision)

    @accepts_once
    async def kv_put(
        self,
        key: bytes,
        value: bytes,
        *,
        lease: int = 0,
        ttl_ms: int = 0,
        if_value: bytes | None = None,
        if_mod_revision: int | None = None,
        idempotency_key: str | None = None,
    ) -> kv_types.KvWritten:
        """Set the key; with `if_value` or `if_mod_revision` (0: if it is absent), raises
        `ClientCompareFailed` if it is not as expected."""
        query: Json = {"if_value": if_value, "if_mod_revision": if_mod_revision}
        query |= {"lease": lease or None, "ttl_ms": ttl_ms or None}
        return await self.perform(
            kv.PUT, kv_types.KvWritten, key, body=value, idempotency_key=idempotency_key, **query
        )

    @accepts_once
    async def kv_delete(
        self,
        key: bytes,
        *,
        if_value: bytes | None = None,
        if_mod_revision: int | None = None,
        idempotency_key: str | None = None,
    ) -> kv_types.KvWritten:
        """Raises `ClientNotFound` if there was no such key, `ClientCompareFailed` if it was another."""
        written = await self.perform(
            kv.DELETE,
            kv_types.KvWritten,
            key,
            idempotency_key=idempotency_key,
            if_value=if_value,
            if_mod_revision=if_mod_revision,
        )
        if not written.changed:
            raise errors.ClientNotFound(200, "not_found", "there was no such key")
        return written

    @accepts_once
    async def kv_increment(
        self, key: bytes, delta: int = 1, *, idempotency_key: str | None = None
    ) -> kv_types.KvIncremented:
        """Add to the decimal integer that the value is."""
        body = kv_types.IncrementBody(delta)
        return await self.perform(
            kv.INCREMENT, kv_types.KvIncremented, key, body=body, idempotency_key=idempotency_key
        )

    # --- several ------------------------------------------------------------------------------

    async def kv_scan(
        self,
        prefix: bytes = b"",
        *,
        start: bytes | None = None,
        end: bytes | None = None,
        after: bytes | None = None,
        limit: int | None = KV_SCAN_DEFAULT,
        cursor: str | None = None,
        revision: int | None = None,
        keys_only: bool = False,
        count_only: bool = False,
        descending: bool = False,
        consistency: str = "consistent",
        **query: Any,
    ) -> kv_types.KvScan:
        """One page of the keys that begin with `prefix`, from `start` on and before `end`. With the
        `cursor` of the page before, the next one, of the same moment; `ClientCompacted` if that is too
        long ago. `query` takes further parameters of `aspen.operations.kv.SCAN`."""
        if cursor is None:
            if start is None and end is None:
                query["prefix"] = prefix
            else:  # the node takes a prefix or a range
                ends = [each for each in (end, kv_types.prefix_end(prefix)) if each is not None]
                query |= {"start": max(prefix, start or b""), "end": min(ends, default=None)}
            query |= {"after": after, "revision": revision, "order": "desc" if descending else None}
            query |= {"keys_only": keys_only, "count_only": count_only}
        return await self.perform(
            kv.SCAN, kv_types.KvScan, consistency=consistency, limit=limit, cursor=cursor, **query
        )

    @accepts_once
    async def kv_batch(
        self,
        pairs: Iterable[tuple[bytes, bytes]] = (),
        deletes: Sequence[bytes] = (),
        *,
        lease: int = 0,
        ttl_ms: int = 0,
        idempotency_key: str | None = None,
    ) -> kv_types.KvWritten:
        """Set and delete keys, all or none."""
        body = kv_types.BatchBody(
            [kv_types.PairBody(key, value) for key, value in pairs], list(deletes), lease, ttl_ms
        )
        return await self.perform(kv.BATCH, kv_types.KvWritten, body=body, idempotency_key=idempotency_key)

    async def kv_delete_prefix(self, prefix: bytes) -> kv_types.KvWritten:
        """Delete every key under the prefix, in as many commands as it takes; `changed` counts them all."""
        changed = 0
        while True:
            written = await self.perform(kv.DELETE_RANGE, kv_types.KvWritten, prefix=prefix)
            changed += written.changed
            if not written.more:
                return kv_types.KvWritten(written.revision, changed)

    @accepts_once
    async def kv_txn(
        self,
        compares: Sequence[Mapping[str, Any]],
        success: Sequence[Mapping[str, Any]],
        failure: Sequence[Mapping[str, Any]] = (),
        *,
        idempotency_key: str | None = None,
    ) -> kv_types.TxnResult:
        """If all comparisons hold, run `success`, else `failure`; see `compare` and `op_…`."""
        request = {"compare": list(compares), "success": list(success), "failure": list(failure)}
        return await self.perform(kv.TXN, kv_types.TxnResult, body=request, idempotency_key=idempotency_key)

    # --- leases -------------------------------------------------------------------------------

    @accepts_once
    async def lease_grant(self, ttl_ms: int, *, idempotency_key: str | None = None) -> kv_types.LeaseInfo:
        return await self.perform(
            kv.GRANT, kv_types.LeaseInfo, body=kv_types.LeaseBody(ttl_ms), idempotency_key=idempotency_key
        )

    async def lease_keep_alive(self, lease: int, *, timeout_ms: int | None = None) -> kv_types.LeaseInfo:
        """Raises `ClientError` with code `lease_not_found` if it has ended."""
        return await self.perform(kv.KEEP_ALIVE, kv_types.LeaseInfo, lease, body=b"", timeout_ms=timeout_ms)

    async def lease_revoke(self, lease: int) -> kv_types.KvWritten:
        return await self.perform(kv.REVOKE, kv_types.KvWritten, lease)

    async def lease_get(self, lease: int, consistency: str = "consistent") -> kv_types.LeaseInfo:
        return await self.perform(kv.LEASE, kv_types.LeaseInfo, lease, consistency=consistency)

    async def leases(self, *, after: int = 0, consistency: str = "consistent") -> kv_types.LeaseList:
        return await self.perform(kv.LEASES, kv_types.LeaseList, consistency=consistency, after=after)


def read_event(name: str, data: bytes) -> kv_types.Changes:
    """Raises `ClientError` for an event that ends the stream with an error."""
    try:
        if name == "end":
            raise refusal(410, data, False)
        return msgspec.json.decode(data, type=kv_types.Changes)
    except UNDECODABLE as error:
        raise errors.ClientError(200, "bad_answer", f"not an event of an Aspen node: {error}") from None


class NodeCalls(KvCalls):
    """The calls. A subclass sends them in `exchange`."""

    base: NodeUrl | URL
    has_written = False
    """Whether a write was sent that may have changed something."""

    async def exchange(
        self,
        method: str,
        path: str,
        query: Query | None,
        body: bytes | AsyncIterable[bytes] | None,
        headers: Mapping[str, str] | None,
        timeout_ms: int | None,
    ) -> tuple[int, bytes, str]:
        """Send a request once. Returns the answer's status, its body and the header Aspen-Revision."""
        raise NotImplementedError

    async def request(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        *,
        body: bytes | AsyncIterable[bytes] | None = None,
        headers: Mapping[str, str] | None = None,
        timeout_ms: int | None = None,
        accept: Collection[int] = (),
    ) -> HttpAnswer:
        """Send a request once and return the answer. An error status raises a kind of `ClientError`, unless
        it is in `accept`. `timeout_ms` covers the whole request; 0 sets no limit."""
        writes = method not in ("GET", "HEAD")
        try:
            status, answer, revision = await self.exchange(method, path, query, body, headers, timeout_ms)
            if not (200 <= status < 300 or status in accept):
                raise refusal(status, answer, writes, path)
        except errors.ClientUnavailable:
            raise  # it changed nothing
        except errors.ClientError:
            self.has_written |= writes
            raise
        self.has_written |= writes
        return HttpAnswer(answer, int(revision) if revision.isdigit() else 0)

    ask = request  # the old name

    def parts(self, path: str, query: Query | None = None) -> AsyncGenerator[bytes, None]:
        """The bytes of an answer of any length, as they arrive. Raises a kind of `ClientError`."""
        raise NotImplementedError

    def end_streams(self) -> None:
        """End all streams: their readers get `ClientUnavailable` at once."""

    async def call(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        *,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        repeat: bool = False,  # there is no other node to ask
        timeout_ms: int | None = None,
    ) -> HttpAnswer:
        return await self.request(method, path, query, body=body, headers=headers, timeout_ms=timeout_ms)

    async def status(self) -> dict[str, Any]:
        return await self.perform(admin.STATUS, Json)

    async def ticket(self, *, signed: bool = False, ttl_s: int | None = None) -> dict[str, Any]:
        """A `ticket` that tells a new node where the cluster is. With a signed one the node may join, until
        `expires_at_s`."""
        return await self.perform(admin.TICKET, Json, signed=signed, ttl=ttl_s)

    async def peers(self) -> dict[str, Any]:
        return await self.perform(admin.PEERS, Json)

    async def control(
        self, action: str, request: dict[str, Any], *, timeout_ms: int = CONTROL_MS
    ) -> dict[str, Any]:
        """`POST /v1/cluster/<action>`; the cluster has `timeout_ms` to carry it out."""
        request = {**request, "timeout_ms": timeout_ms} if action != "init" else request
        timeout_ms += CLIENT_REQUEST_MS
        return await self.json("POST", f"{admin.CLUSTER_PATH}/{action}", value=request, timeout_ms=timeout_ms)

    async def profile(self, seconds: float, node_id: int | None = None) -> dict[str, Any]:
        """Measure for so many seconds where the asked node, or another member, spends its time."""
        wanted: dict[str, Any] = {"seconds": seconds} | ({} if node_id is None else {"node_id": node_id})
        timeout_ms = round(seconds * 1000) + PROFILE_ASK_MS + CLIENT_REQUEST_MS
        return await self.perform(admin.PROFILE, Json, body=wanted, timeout_ms=timeout_ms)

    async def ready(self) -> bool:
        """Whether the node serves reads and knows a leader."""
        try:
            await self.request("GET", admin.READYZ.path)
        except errors.ClientError:
            return False
        return True

    async def health(self) -> dict[str, Any]:
        """`GET /health`, of an unhealthy node too."""
        return (await self.request("GET", admin.HEALTH.path, accept=(503,))).read(dict[str, Any])

    async def tsig_keys(self) -> list[dict[str, Any]]:
        """Names and algorithms of the TSIG keys."""
        return list((await self.perform(zones.TSIG_KEYS, Json))["keys"])

    async def tsig_key_put(
        self,
        name: str,
        algorithm: str,
        secret: str | None = None,
        *,
        replace: bool = False,
        only: Sequence[str] = (),
    ) -> dict[str, Any]:
        """Add a TSIG key. Without a secret (in base64) the node generates one and returns it. `only` has the
        names and types that it may change, as `NAME TYPE,TYPE`.

        Raises `ClientError` with status 409 if there is a key of this name.
        """
        wanted: dict[str, Any] = {"algorithm": algorithm} | ({"only": list(only)} if only else {})
        wanted |= {} if secret is None else {"secret": secret}
        return await self.perform(
            zones.ADD_TSIG_KEY, Json, name.rstrip(".") or ".", replace=replace, body=wanted
        )

    async def tsig_key_delete(self, name: str) -> dict[str, Any]:
        """Raises `ClientNotFound` if there is no such key."""
        return await self.perform(zones.REMOVE_TSIG_KEY, Json, name.rstrip(".") or ".")

    async def tokens(self) -> list[dict[str, Any]]:
        """The tokens with limited rights, without their secrets."""
        return list((await self.perform(admin.TOKENS, Json))["tokens"])

    async def token_put(self, name: str, new: Mapping[str, Any]) -> dict[str, Any]:
        """Create a token that may `read` and `write` some resources. Only this answer has it.

        Raises `ClientError` with status 409 if there is a token of this name.
        """
        return await self.perform(admin.CREATE_TOKEN, Json, name, body=new)

    async def token_delete(self, name: str) -> dict[str, Any]:
        """Raises `ClientNotFound` if there is no such token."""
        return await self.perform(admin.REVOKE_TOKEN, Json, name)

    async def pkarr_put(self, z32: str, payload: bytes) -> None:
        """Publish a signed packet. Raises `ClientError` with status 409 if a more recent one is stored."""
        await self.request("PUT", path_of(pkarr.PUT, z32), body=payload)

    async def pkarr_get(self, z32: str) -> bytes:
        """The relay payload stored under a key. It is not verified: `SignedPacket.parse` does that."""
        return (await self.request("GET", path_of(pkarr.GET, z32))).body

    async def json(
        self,
        method: str,
        path: str,
        query: Query | None = None,
        *,
        value: object = None,
        timeout_ms: int | None = None,
    ) -> dict[str, Any]:
        body = None if value is None else msgspec.json.encode(value)
        answer = await self.request(method, path, query, body=body, timeout_ms=timeout_ms)
        return answer.read(dict[str, Any])
