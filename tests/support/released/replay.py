"""Sends the same requests to a node of a release and to a node of the current code, and compares them."""

import base64
import hashlib
import http.client
import itertools
import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from string import Template
from typing import Any
from urllib.parse import parse_qsl, urlencode

import dns.message

from aspen.identity import Identity
from tests.support.e2e.clients import Answer, sign
from tests.support.e2e.cluster import NodeProcess
from tests.support.released.differences import differences
from tests.support.released.nodes import ADMIN_TOKEN, NAME_SERVER, NAME_SERVER_PORT
from tests.support.released.variations import Request, Variation, variations
from tests.support.waiting import wait_until

CAPTURED = "lease", "token", "id"
"""Fields of a response that later requests can refer to, as in `$lease`."""
CONNECTION_HEADERS = {"connection", "content-length", "transfer-encoding"}


def request(line: str, body: Any = None, **headers: str) -> Request:
    """Return the request for a line such as `GET /v1/kv?prefix=a`."""
    method, target = line.split(" ")
    path, _, query = target.partition("?")
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return Request(method, path, dict(parse_qsl(query)), body, named)


@dataclass
class Case:
    """A request, with those that prepare for it and those that read its effect back."""

    line: str
    body: Any = None
    given: Sequence[Request] = ()
    then: Sequence[str] = ()
    headers: dict[str, str] = field(default_factory=dict)
    status: int = 0
    """The status of a request that is meant to fail. Programs also read error responses."""
    values: bool = True
    """False if the response describes the node itself, so that only its fields and types can be equal."""
    varied: bool = True
    """False if the request can't be repeated, or takes long."""
    compared: bool = True
    """False if another test covers the body of the response."""
    events: int = 0
    """How many server-sent events to read."""
    transient: bytes = b""
    """Text that a background task removes from the responses to `then`. The comparison waits for that."""

    @property
    def request(self) -> Request:
        return request(self.line, self.body, **self.headers)


@cache
def _names(number: int) -> dict[str, Any]:
    """Return names that no other request has used, so that requests don't affect each other."""
    name = f"n{number}x"
    identity = Identity.from_seed(hashlib.sha256(name.encode()).digest())
    query = dns.message.make_query(f"www.{name}.test", "A", id=0).to_wire()
    return {
        "name": name,
        "zone": f"{name}.test",
        "name64": base64.b64encode(name.encode()).decode(),
        "copy64": base64.b64encode(f"copy-{name}".encode()).decode(),
        "net": f"10.{number // 256}.{number % 256}",
        "key": identity.z32,
        "packet": cache(lambda: sign("hello", identity=identity).payload),
        "query": query,
        "query64": base64.urlsafe_b64encode(query).decode().rstrip("="),
    }


class Side:
    """A connection to one node, and the values of the variables in requests to it."""

    def __init__(self, node: NodeProcess, **variables: Any) -> None:
        self.node = node
        self.connection = http.client.HTTPConnection(node.host, node.http_port, timeout=60)
        self.variables = variables

    def close(self) -> None:
        self.connection.close()

    def prepare(self, case: Case, number: int) -> None:
        self.variables |= _names(number)
        for step in case.given:
            answer = self.send(step)
            if isinstance(content := _content(answer), dict):
                self.variables |= {name: content[name] for name in CAPTURED if name in content}
        if token := self.variables.get("token"):
            self.variables["basic"] = base64.b64encode(f"router:{token}".encode()).decode()

    def fill(self, value: Any) -> Any:
        if isinstance(value, Request):
            return Request(**self.fill(vars(value)))
        if isinstance(value, dict):
            return {name: self.fill(part) for name, part in value.items()}
        if isinstance(value, list):
            return [self.fill(part) for part in value]
        if not isinstance(value, str) or "$" not in value:
            return value
        if whole := self.variables.get(value.removeprefix("$")):
            return whole() if callable(whole) else whole
        return Template(value).safe_substitute(self.variables)

    def send(self, sent: Request, events: int = 0) -> Answer:
        """Wait for a slot if necessary. A closed watch keeps its slot until the node's next heartbeat."""

        def send_unless_full() -> Answer | None:
            answer = self._send_once(sent, events)
            is_full = answer.status == 503 and b"watches of queries" in answer.body
            return None if is_full else answer

        return wait_until(send_unless_full, "the closed watches free their slots")

    def _send_once(self, sent: Request, events: int) -> Answer:
        sent = self.fill(sent)
        headers = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
        body = sent.body
        if isinstance(body, dict):
            body = json.dumps(body)
            headers["Content-Type"] = "application/json"
        query = {
            name: json.dumps(each) if isinstance(each, bool) else each for name, each in sent.query.items()
        }
        target = f"{sent.path}?{urlencode(query)}".removesuffix("?")
        headers = {name: value for name, value in (headers | sent.headers).items() if value}
        self.connection.request(sent.method, target, body, headers)
        with self.connection.getresponse() as response:
            received = {name.lower(): value for name, value in response.getheaders()}
            if "event-stream" not in received.get("content-type", ""):
                return Answer(response.status, received, response.read())
            data = (line.removeprefix(b"data:") for line in response if line.startswith(b"data:"))
            body = b"[%s]" % b",".join(itertools.islice(data, events))
            self.close()
            return Answer(response.status, received, body)


def connect(first: NodeProcess, second: NodeProcess) -> Side:
    """Connect to the first node once both respond. The cases add the second one to its cluster."""
    first.wait_responding()
    second.wait_responding()
    return Side(
        first,
        server=NAME_SERVER,
        port=NAME_SERVER_PORT,
        second_id=second.identity.z32,
        second_address=f"{second.host}:{second.quic_port}",
    )


class Replay:
    def __init__(self, old: Side, new: Side) -> None:
        self.old = old
        self.new = new
        self.old_document = old.send(request("GET /openapi.json")).json
        self.new_document = new.send(request("GET /openapi.json")).json
        self.untested = operations(self.old_document)
        """The release's operations that it hasn't yet accepted a request for."""
        self._numbers = itertools.count()

    def run(self, case: Case) -> Iterator[str]:
        """Send a request and its variations. Yield the differences in those that succeeded."""
        template = path_template(case.request.path, self.new_document)
        methods = self.old_document["paths"].get(template, {})
        method = case.request.method
        if method.lower() not in methods:
            return
        self._prepare(case)
        attempts: list[Variation] = [("as it is", lambda sent: sent)]
        for other in ("HEAD", "OPTIONS"):
            if other.lower() in methods and f"{other} {template}" in self.untested and method == "GET":
                attempts.append((f"as {other}", lambda sent, other=other: replace(sent, method=other)))
        if case.varied and not case.status:
            attempts += variations(self.old.fill(case.request), template, self.old_document)
        for attempt, (name, vary) in enumerate(attempts):
            events = case.events if attempt == 0 else 0
            sent = vary(self.old.fill(case.request))
            old = self.old.send(sent, events)
            if not (is_accepted(old) or old.status == case.status):
                continue
            self.untested.discard(f"{sent.method} {template}")
            new = self.new.send(vary(self.new.fill(case.request)), events)
            for difference in self._compare(case, old, new):
                yield f"{case.line} ({name}): {difference}"
            if case.then and attempt < len(attempts) - 1:
                self._prepare(case)

    def _prepare(self, case: Case) -> None:
        number = next(self._numbers)
        self.old.prepare(case, number)
        self.new.prepare(case, number)

    def _compare(self, case: Case, old: Answer, new: Answer) -> Iterator[str]:
        if not case.compared:
            old, new = replace(old, body=b""), replace(new, body=b"")
        yield from _differences(old, new, "response", case.values)
        if old.status == new.status:
            for line in case.then:
                if case.transient:
                    self._wait_until_gone(case.transient, line)
                before = self.old.send(request(line))
                yield from _differences(before, self.new.send(request(line)), f"then {line}", case.values)

    def _wait_until_gone(self, text: bytes, line: str) -> None:
        wait_until(
            lambda: all(text not in side.send(request(line)).body for side in (self.old, self.new)),
            f"{line} no longer returns {text.decode()}",
        )


def operations(document: dict) -> set[str]:
    """Return the operations of an OpenAPI document, such as `GET /v1/kv/{key}`."""
    return {
        f"{method.upper()} {path}"
        for path, methods in document["paths"].items()
        for method in methods.keys() - {"parameters"}
    }


def path_template(path: str, document: dict) -> str:
    """Return the most specific path of an OpenAPI document that matches."""

    def matches(template: str) -> bool:
        return bool(re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", template.replace("{instance}", ".+/.+")), path))

    return max(filter(matches, document["paths"]), key=lambda each: len(re.sub(r"\{\w+\}", "", each)))


def is_accepted(answer: Answer) -> bool:
    """dyndns2 reports errors in the body, with one line for each host."""
    is_dyndns_error = re.fullmatch(rb"((nohost|notfqdn|bad\w+|911|dnserr)\n)+", answer.body)
    return answer.status < 400 and not is_dyndns_error


def _differences(old: Answer, new: Answer, where: str, values: bool) -> Iterator[str]:
    if old.status != new.status:
        yield f"{where} had the status {old.status}, has {new.status}: {new.body!r:.200}"
    elif _media_type(old) != _media_type(new):
        yield f"{where} was {_media_type(old)}, is {_media_type(new)}"
    else:
        for name in sorted(old.headers.keys() - new.headers.keys() - CONNECTION_HEADERS):
            yield f"{where} lacks the header {name}"
        yield from differences(_content(old), _content(new), where, values=values)


def _media_type(answer: Answer) -> str:
    return answer.headers.get("content-type", "").partition(";")[0]


def _content(answer: Answer) -> Any:
    media_type = _media_type(answer)
    if media_type.endswith(("ndjson", "jsonl")):
        return [json.loads(line) for line in answer.body.splitlines()]
    if answer.body and re.search("json|event-stream|x-javascript", media_type):
        return answer.json
    if answer.body and media_type == "application/dns-message":
        return dns.message.from_wire(answer.body).to_text()
    return answer.body.decode("latin-1")
