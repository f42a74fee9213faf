"""Ordinary and malformed requests get the responses that the previous release gave, over every protocol.

A real node of the release and one of the current code get the same bytes. Each case in `wire_cases.py` is
sent twice in a row, because a node may remember what it has parsed. A further request shows whether the
connection is still usable. The transcripts must be equal, apart from the values in `VARYING`.

Without TLS, each case starts on a new connection. With TLS, most continue on that of the preceding case.
"""

import difflib
import hashlib
import re
import ssl
from collections.abc import Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

from tests.released.wire_cases import (
    ACCESS,
    CASES,
    HOSTS,
    PROBE,
    STORED,
    STORED_PAYLOAD,
    Case,
    numbered_packet,
)
from tests.released.wire_clients import Client, Http1, Http2, Response
from tests.support.e2e.cluster import NodeProcess, https_settings, wait_settled
from tests.support.released.differences import Accepted
from tests.support.released.nodes import ADMIN_TOKEN, isolated, node_of
from tests.support.releases import PREVIOUS_RELEASE
from tests.support.state.signed_packets import somebody
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

ACCEPTED: list[Accepted] = []
"""The patterns are searched for in the report of a case."""

VARYING = [
    r"(?<=^date: )\w{3}, \d\d \w{3} \d{4} \d\d:\d\d:\d\d GMT$",
    r"(?<=^x-request-id: )[0-9a-f]{8}-?[0-9a-f]+$",
    r"(?<=^aspen-applied-index: )\d+$",
    r"(?<=^aspen-last-contact-ms: )\d+$",
    r'(?<="remaining_ms":)\d+',
    r'((?<="lease":)|(?<=^aspen-lease: )|(?<=there is no lease ))[1-9]\d*',  # A lease's ID is a log index.
]
_VARYING = re.compile("|".join(VARYING))
_PLACEHOLDER = re.compile(r"\$(case|key|packet|etag|lease|doomed|revision|scoped|reader|revoked)")
SHOWN_BYTES = 1_000


class Side:
    """One of the two nodes, with its values for the placeholders."""

    def __init__(self, node: NodeProcess, https_port: int) -> None:
        self._node = node
        self._https_port = https_port
        self._cases = self._packets = 0
        self._client: Client | None = None
        self._admin("PUT", STORED, STORED_PAYLOAD)
        self._values = {
            "etag": self._admin("GET", STORED).headers["etag"],
            "revision": self._admin("PUT", "/v1/kv/fixed", b"7").json["revision"],
            "scoped": self._admin("PUT", "/v1/tokens/scoped", {"write": ["keys:a"]}).json["token"],
            "reader": self._admin("PUT", "/v1/tokens/reader", {"read": ["keys:a"]}).json["token"],
            "revoked": self._admin("PUT", "/v1/tokens/revoked", {"write": ["keys:a"]}).json["token"],
            "lease": self._new_lease(),
        }
        self._admin("PUT", "/v1/kv/a", b"v", token=self._values["revoked"])
        self._admin("DELETE", "/v1/tokens/revoked")

    def _admin(self, method, path, body=None, token=ADMIN_TOKEN):
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        answer = self._node.request(method, path, body, headers)
        assert answer.status < 300, answer
        return answer

    def _new_lease(self) -> int:
        return self._admin("POST", "/v1/leases", {"ttl_ms": 3_600_000}).json["lease"]

    def replay(self, cases: list[Case], protocol: str) -> list[tuple[Case, list[str]]]:
        """Return the transcript of each case that the protocol can express."""
        self._values["doomed"] = self._new_lease()
        if protocol == "HTTP":
            connect = partial(Http1, self._node.http_port, None)
        else:
            tls = ssl.create_default_context(cafile=self._node.data_dir / "tls" / "self-signed.pem")
            tls.set_alpn_protocols(["h2" if protocol == "HTTP/2" else "http/1.1"])
            connect = partial(Http2 if protocol == "HTTP/2" else Http1, self._https_port, tls)
        cases = [case for case in cases if (case.http2 if protocol == "HTTP/2" else case.http1)]
        runs = []
        # After an unread body, a node takes a second to close a connection. Other cases don't wait for that.
        with ThreadPoolExecutor(64) as closers:
            for case in cases:
                if protocol == "HTTP" or not case.may_share_connection:
                    self._disconnect()
                runs.append(list(self._run(case, connect, closers)))
                if not case.may_share_connection:
                    self._disconnect()
        self._disconnect()
        transcripts = [[part if isinstance(part, str) else part.result() for part in run] for run in runs]
        return list(zip(cases, transcripts, strict=True))

    def _run(self, case: Case, connect, closers: Executor) -> Iterator[str | Future[str]]:
        self._cases += 1
        self._values |= {"case": self._cases, "key": somebody(self._cases).z32}
        for is_repeated in (False, True):
            client = self._client = self._client or connect()
            responses = self._send(client, case)
            for response in responses:
                yield from self._lines(response)
            if responses[-1].is_last:
                self._client = None
                yield closers.submit(self._probe_and_close, client)
            elif is_repeated:
                (response,) = self._send(client, PROBE)
                yield f"afterwards: {response.status}"
                if response.is_last:
                    self._disconnect()

    def _probe_and_close(self, client: Client) -> str:
        with closing(client):
            return f"afterwards: {self._send(client, PROBE)[0].status}"

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None

    def _send(self, client: Client, case: Case) -> list[Response]:
        steps = case.http2 if isinstance(client, Http2) else case.http1
        return client.exchange(steps, self._fill, case.methods)

    def _fill(self, text: str) -> bytes:
        return _PLACEHOLDER.sub(self._value, text).encode("latin-1")

    def _value(self, placeholder: re.Match) -> str:
        if placeholder[1] != "packet":
            return str(self._values[placeholder[1]])
        self._packets += 1
        return numbered_packet(self._packets, somebody(self._cases)).decode("latin-1")

    def _lines(self, response: Response) -> list[str]:
        lines = []
        for name, value in sorted(response.fields, key=lambda field: field[0]):
            is_body_length = name == "content-length" and value == str(len(response.body))
            lines.append(f"{name}: {'that of the body' if is_body_length else value}")
        if response.body:
            lines.append(ascii(response.body[:SHOWN_BYTES])[2:-1])
        if rest := response.body[SHOWN_BYTES:]:
            lines.append(f"and {len(rest)} bytes with the hash {hashlib.sha256(rest).hexdigest()}")
        return [response.status, *(f"  {_VARYING.sub('*', line)}" for line in lines)]


def report(title: str, old: list[str], new: list[str]) -> str:
    _, _, *lines = difflib.unified_diff(old, new, n=1, lineterm="")
    return "\n".join([title, *(f"    {line}" for line in lines if not line.startswith("@@"))])


def has_worker(node: NodeProcess) -> bool:
    metrics = node.request("GET", "/metrics", headers={"Authorization": f"Bearer {ADMIN_TOKEN}"})
    return b"\naspen_http_workers 1" in metrics.body


@pytest.mark.parametrize(
    ("workers", "has_token", "protocols", "cases"),
    [
        pytest.param(0, True, ["HTTP", "HTTPS", "HTTP/2"], CASES, id="alone", marks=pytest.mark.nightly),
        pytest.param(1, True, ["HTTP", "HTTPS", "HTTP/2"], CASES, id="worker"),
        pytest.param(0, False, ["HTTP"], ACCESS + HOSTS, id="tokenless"),
    ],
)
def test_requests_get_the_same_responses(tmp_path, workers, has_token, protocols, cases):
    nodes = [node_of(release, tmp_path) for release in (PREVIOUS_RELEASE, None)]
    https_ports = []
    for node in nodes:
        node.init = True
        node.settings["ASPEN_HTTP_WORKERS"] = str(workers)
        if has_token:
            node.settings["ASPEN_TRUSTED_PROXIES"] = "127.0.0.1"
        else:
            del node.settings["ASPEN_ADMIN_TOKEN"]
        https_ports.append(int(https_settings(node, domains="localhost")["port"]))

    reports = []
    statuses = set()
    with isolated(tmp_path, *nodes), ThreadPoolExecutor() as threads:
        for node in nodes:
            wait_settled(node)
            if workers:
                wait_until(partial(has_worker, node), "the front-end worker is ready")
        sides = [Side(node, port) for node, port in zip(nodes, https_ports, strict=True)]
        for protocol in protocols:
            before, after = threads.map(partial(Side.replay, cases=cases, protocol=protocol), sides)
            for (case, old), (_, new) in zip(before, after, strict=True):
                assert "no response" not in old, case.name
                statuses |= {line.split()[1] for line in old if line.startswith("HTTP/")}
                if old != new:
                    reports.append(report(f"{protocol}: {case.name}", old, new))

    breaks = [each for each in reports if not any(re.search(one.pattern, each) for one in ACCEPTED)]
    if breaks:
        heading = f"{len(breaks)} cases differ between {PREVIOUS_RELEASE} (-) and the current code (+):"
        pytest.fail("\n\n".join([heading, *breaks]), pytrace=False)
    assert statuses >= {"200", "204", "400", "403"}
