"""The services behind a sign-on proxy: a stand-in for its authorization endpoint, and an OIDC provider.

Both know the people in `GROUPS`, and sign in whoever chooses one of these names.
"""

import json
import threading
import time
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from http.cookies import SimpleCookie
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlencode, urlsplit

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from tests.support.e2e.clients import HOST

GROUPS = {"alice": ["staff", "dns-admins"], "bob": ["staff", "wéb"], "carol": []}


class _Handler(BaseHTTPRequestHandler):
    def reply(self, status: int, headers: dict[str, str], body: str = "") -> None:
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(body.encode()))}.items():
            self.send_header(name, value.encode().decode("latin-1"))  # This sends the value as UTF-8.
        self.end_headers()
        self.wfile.write(body.encode())

    def reply_with_names(self, path: str, query: dict[str, str]) -> None:
        """Send a sign-in page with a link for each person."""
        links = [f'<a href="{path}?{urlencode({**query, "as": name})}">{name}</a>' for name in GROUPS]
        self.reply(200, {"Content-Type": "text/html"}, f"<h1>Who are you?</h1>{' '.join(links)}")

    def log_message(self, *_: object) -> None:
        pass


class Authorizer(_Handler):
    """Answers like oauth2-proxy and like Authelia. The session cookie is simply the person's name."""

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        session = SimpleCookie(self.headers.get("Cookie", "")).get("session")
        name = session.value if session else ""
        match url.path:
            case "/oauth2/auth" if name:
                self.reply(202, _identity("X-Auth-Request-Email", "X-Auth-Request-Groups", name))
            case "/api/authz/forward-auth" if name:
                self.reply(200, _identity("Remote-User", "Remote-Groups", name))
            case "/oauth2/sign_in":
                self.reply_with_names("/oauth2/callback", query)
            case "/oauth2/callback" | "/oauth2/sign_out":
                self.reply(
                    302, {"Location": query["rd"], "Set-Cookie": f"session={query.get('as', '')}; Path=/"}
                )
            case _:
                self.reply(401, {})


def _identity(user_header: str, groups_header: str, name: str) -> dict[str, str]:
    groups = {groups_header: ",".join(GROUPS[name])} if GROUPS[name] else {}
    return {user_header: f"{name}@example.com", **groups}


def _base64url(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()


class OidcProvider(_Handler):
    """The authorization code flow (OpenID Connect Core §3.1). The code is simply the person's name."""

    key: rsa.RSAPrivateKey | None = None

    @classmethod
    def signing_key(cls) -> rsa.RSAPrivateKey:
        cls.key = cls.key or rsa.generate_private_key(65_537, 2_048)
        return cls.key

    @property
    def issuer(self) -> str:
        return f"http://{HOST}:{self.server.server_port}"

    def reply_json(self, document: dict[str, object]) -> None:
        self.reply(200, {"Content-Type": "application/json"}, json.dumps(document))

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        match url.path:
            case "/.well-known/openid-configuration":
                paths = {
                    "authorization_endpoint": "/authorize",
                    "token_endpoint": "/token",
                    "jwks_uri": "/keys",
                }
                self.reply_json(
                    {"issuer": self.issuer} | {name: self.issuer + path for name, path in paths.items()}
                )
            case "/keys":
                modulus = self.signing_key().public_key().public_numbers().n.to_bytes(256)
                self.reply_json({"keys": [{"kty": "RSA", "kid": "1", "e": "AQAB", "n": _base64url(modulus)}]})
            case "/authorize" if "as" in query:
                result = urlencode({"code": query["as"], "state": query["state"]})
                self.reply(302, {"Location": f"{query['redirect_uri']}?{result}"})
            case "/authorize":
                self.reply_with_names(url.path, query)
            case _:
                self.reply(404, {})

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["Content-Length"])).decode()))
        name = form["code"]
        claims = {"iss": self.issuer, "aud": "aspen", "sub": name, "exp": int(time.time()) + 3_600}
        claims |= {"email": f"{name}@example.com", "email_verified": True, "groups": GROUPS[name]}
        parts = [_base64url(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": "1"}, claims)]
        signature = self.signing_key().sign(".".join(parts).encode(), padding.PKCS1v15(), hashes.SHA256())
        id_token = ".".join([*parts, _base64url(signature)])
        self.reply_json(
            {"access_token": name, "token_type": "Bearer", "expires_in": 3_600, "id_token": id_token}
        )


@contextmanager
def serving(handler: type[BaseHTTPRequestHandler]) -> Iterator[int]:
    """Run a service on loopback, and yield its port."""
    with ThreadingHTTPServer((HOST, 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
