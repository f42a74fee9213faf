"""A fake ACME CA for features that Pebble lacks: profiles, renewal information and rate limits.

It verifies no signatures and accepts every challenge response.
"""

import datetime
import json
from base64 import urlsafe_b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web
from aiohttp.test_utils import RawTestServer
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

KEY_ID = "aYhba4dGQEHhs3uEe6CuLN4ByNQ"
"""This key ID and the first serial number match the example in RFC 9773, appendix A."""


def decoded(text: str) -> bytes:
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))


class FakeAuthority:
    def __init__(self) -> None:
        self.url = ""
        self.profiles: dict[str, str] = {}
        self.life = datetime.timedelta(days=90)
        self.window: tuple[datetime.datetime, datetime.datetime] | None = None
        """The suggested renewal window, if any."""
        self.renewal_info_requests = 0
        self.replaced: set[str] = set()
        """The certificates that were already replaced and can't be replaced again."""
        self.refused = 0
        self.limit: tuple[int, str, dict[str, str]] | None = None
        """If set, new orders are rejected with this status, error type and headers."""
        self.orders: list[dict[str, Any]] = []
        """The payloads of the accepted new-order requests."""
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.validated: set[str] = set()
        """The names whose challenges the client has asked the CA to validate."""
        self._chains: dict[int, bytes] = {}
        self.replaced_status = 409
        """The HTTP status with which an order for a certificate in `replaced` is refused."""
        self.faults: dict[str, list[str]] = {}
        """By kind of request, what happens to the next ones: an HTTP status, optionally followed by the value
        of Retry-After, or `drop`, which closes the connection after the request has taken effect."""

    async def answer(self, request: web.Request) -> web.Response:
        kind, *rest = request.path.strip("/").split("/")
        body: Any = None
        if request.method == "POST" and (payload := (await request.json())["payload"]):
            body = json.loads(decoded(payload))
        kind = kind or "directory"
        fault, _, retry_after = (self.faults.get(kind) or [""]).pop(0).partition(" ")
        if fault.isdecimal():
            return web.Response(
                status=int(fault), headers={"Retry-After": retry_after} if retry_after else {}
            )
        result, status, headers = getattr(self, f"_{kind}")(body, *rest)
        if fault == "drop":
            request.transport.abort()
        headers |= {"Replay-Nonce": "bm9uY2U"}
        if isinstance(result, bytes):
            return web.Response(body=result, status=status, headers=headers)
        return web.json_response(result, status=status, headers=headers)

    def _directory(self, _body: None) -> Any:
        kinds = {"newNonce": "nonce", "newAccount": "account", "newOrder": "new"}
        if self.window is not None:
            kinds["renewalInfo"] = "renewal"
        directory = {name: self.url + kind for name, kind in kinds.items()}
        return directory | {"meta": {"profiles": self.profiles}}, 200, {}

    def _nonce(self, _body: None) -> Any:
        return b"", 200, {}

    def _account(self, _body: dict[str, Any]) -> Any:
        return {"status": "valid"}, 201, {"Location": self.url + "account/1"}

    def _new(self, body: dict[str, Any]) -> Any:
        if self.limit is not None:
            status, kind, headers = self.limit
            self.refused += 1
            return {"type": f"urn:ietf:params:acme:error:{kind}", "detail": "too many"}, status, headers
        if body.get("replaces") in self.replaced:
            return {"type": "urn:ietf:params:acme:error:alreadyReplaced"}, self.replaced_status, {}
        self.orders.append(body)
        return {}, 201, {"Location": f"{self.url}order/{len(self.orders) - 1}"}

    def _order(self, _body: None, number: str) -> Any:
        names = [identifier["value"] for identifier in self.orders[int(number)]["identifiers"]]
        status = "ready" if set(names) <= self.validated else "pending"
        order = {
            "status": "valid" if int(number) in self._chains else status,
            "authorizations": [f"{self.url}authorization/{name}" for name in names],
            "finalize": f"{self.url}finalize/{number}",
            "certificate": f"{self.url}certificate/{number}",
        }
        return order, 200, {}

    def _authorization(self, _body: None, name: str) -> Any:
        challenge = {"url": f"{self.url}challenge/{name}", "token": f"token-of-{name}"}
        challenges = [challenge | {"type": kind} for kind in ("http-01", "dns-01")]
        status = "valid" if name in self.validated else "pending"
        identifier = {"type": "dns", "value": name}
        return {"status": status, "identifier": identifier, "challenges": challenges}, 200, {}

    def _challenge(self, _body: dict[str, Any], name: str) -> Any:
        self.validated.add(name)
        return {}, 200, {}

    def _finalize(self, body: dict[str, Any], number: str) -> Any:
        request = x509.load_der_x509_csr(decoded(body["csr"]))
        now = datetime.datetime.now(datetime.UTC)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(request.subject)
            .issuer_name(x509.Name([]))
            .public_key(request.public_key())
            .serial_number(0x87654321 + int(number))
            .not_valid_before(now)
            .not_valid_after(now + self.life)
            .add_extension(request.extensions[0].value, critical=True)
            .add_extension(x509.AuthorityKeyIdentifier(decoded(KEY_ID), None, None), False)
            .sign(self._key, hashes.SHA256())
        )
        self._chains[int(number)] = certificate.public_bytes(serialization.Encoding.PEM)
        return {}, 200, {}

    def _certificate(self, _body: None, number: str) -> Any:
        return self._chains[int(number)], 200, {}

    def _renewal(self, _body: None, _certificate: str) -> Any:
        self.renewal_info_requests += 1
        start, end = (moment.isoformat() for moment in self.window)
        return {"suggestedWindow": {"start": start, "end": end}}, 200, {"Retry-After": "600"}


@asynccontextmanager
async def fake_authority() -> AsyncIterator[FakeAuthority]:
    authority = FakeAuthority()
    async with RawTestServer(authority.answer) as server:
        authority.url = str(server.make_url("/"))
        yield authority
