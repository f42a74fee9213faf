"""Minimal fakes of the servers that the migration guides migrate from.

`python other_servers.py consul FILE` serves FILE, a key listing in the format of Consul's HTTP API, at
`/v1/kv/?recurse`.

`python other_servers.py pkarr FILE CERTIFICATE` serves FILE, a packet named after its key, at `/<key>`
over HTTPS, like pkarr's relays.
"""

import ssl
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

KIND = sys.argv[1]
FILE = Path(sys.argv[2])


def consul(path: str) -> bytes | None:
    url = urlsplit(path)
    if url.path != "/v1/kv/" or "recurse" not in parse_qs(url.query, keep_blank_values=True):
        return None
    return FILE.read_bytes()


def pkarr(path: str) -> bytes | None:
    return FILE.read_bytes() if path == f"/{FILE.name}" else None


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = {"consul": consul, "pkarr": pkarr}[KIND](self.path)
        self.send_response(404 if body is None else 200)
        self.send_header("Content-Length", str(len(body or b"")))
        self.end_headers()
        self.wfile.write(body or b"")


with HTTPServer(("", {"consul": 8500, "pkarr": 443}[KIND]), Handler) as server:
    if KIND == "pkarr":
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(sys.argv[3])
        server.socket = context.wrap_socket(server.socket, server_side=True)
    print("serving", flush=True)
    server.serve_forever()
