"""HTTP probes against unusual servers on loopback, compared with curl."""

import asyncio
import gzip
import subprocess
import zlib
from contextlib import closing, suppress

import pytest

from aspen.base import limits
from aspen.client import HealthCheck, ServiceInstance
from aspen.client.instance_checks import CheckRunner
from aspen.client.probes import HttpProber
from tests.support.programs import needs

OK = b"HTTP/1.1 200 OK\r\n"
BODY = b"Content-Length: 5\r\n\r\nready"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
GZIP = OK + b"Content-Encoding: gzip\r\n\r\n"
DEFLATE = OK + b"Content-Encoding: deflate\r\n\r\n"
MISSING = "the response doesn't contain the expected text"
TOO_LATE = "the expected text isn't in the first 64 KiB of the body"
BROTLI = "the response can't be searched, because it is compressed with br"
NOT_HTTP = "the response doesn't start with an HTTP/1 status line"

WORKING = {
    "long header": OK + b"Content-Security-Policy: " + b"x" * 90_000 + b"\r\n" + BODY,
    "many headers": OK + b"X-Padding: %b\r\n" % (b"x" * 100) * 2_500 + BODY,
    "equal lengths": OK + b"Content-Length: 5\r\n" + BODY,
    "different lengths": OK + b"Content-Length: 2\r\n" + BODY,
    "list of lengths": OK + b"Content-Length: 5, 5\r\n\r\nready",
    "huge length": OK + b"Content-Length: " + b"9" * 5_000 + b"\r\n\r\nready",
    "short body": OK + b"Content-Length: 50\r\n\r\nready",
    "bytes after the body": OK + BODY + b"\r\nmore",
    "false br": OK + b"Content-Encoding: br\r\n" + BODY,
    "false gzip": GZIP + b"ready",
    "100": b"HTTP/1.1 100 Continue\r\n\r\n" + OK + BODY,
    "102 and 103": b"HTTP/1.1 102 Wait\n\nHTTP/1.1 103 Hints\r\nLink: </a>\r\n\r\n" + OK + BODY,
    "HTTP/1.0": b"HTTP/1.0 200 OK\r\n\r\nready",
    "bare LF": b"HTTP/1.1 200 OK\nContent-Length: 5\n\nready",
    "no reason": b"HTTP/1.1 200\r\n" + BODY,
    "Latin-1 reason": b"HTTP/1.1 200 Tr\xe8s bien\r\n" + BODY,
    "two spaces": b"HTTP/1.1  200  OK\r\n" + BODY,
    "lower case": b"http/1.1 200 ok\r\n" + BODY,
    "folded header": OK + b"X-Long: a\r\n b\r\n\tContent-Length: 1\r\n\r\nready",
    "odd names": OK + b"X Y: 1\r\nX-Z : 2\r\nX-\xff(): 3\r\n" + BODY,
    "odd values": OK + b"X-A:\r\nX-B: \x01\x7f\xff\r\n" + BODY,
    "repeated type": OK + b"Content-Type: a/b\r\nContent-Type: c/d\r\n" + BODY,
    "upgrade offer": OK + b"Connection: Upgrade\r\nUpgrade: h2c\r\n" + BODY,
    "chunks": CHUNKED + b"2;a=b\r\nre\r\n003 \r\nady\r\n0\r\nX-Trailer: 1\r\n\r\n",
    "chunks with bare LF": CHUNKED + b"2\nre\n3\nady\n0\n\n",
    "chunks and length": OK + b"Content-Length: 1\r\nTRANSFER-ENCODING: Chunked\r\n\r\n2\r\nre\r\n3\r\nady",
    "long body": OK + b"\r\nready" + b"x" * 1_000_000,
}
BODIES = {
    "gzip": (GZIP + gzip.compress(b"ready" * 20), None),
    "deflate": (DEFLATE + zlib.compress(b"ready" * 20), None),
    "raw deflate": (DEFLATE + zlib.compress(b"ready" * 20, wbits=-15), None),
    "br": (OK + b"Content-Encoding: br\r\n\r\n\x06", BROTLI),
    "only in a header": (OK + b"X-State: ready\r\n\r\n", MISSING),
    "after the body": (OK + b"Content-Length: 2\r\n\r\nready", MISSING),
    "in a trailer": (CHUNKED + b"0\r\nX-State: ready\r\n\r\n", MISSING),
    "unfinished headers": (OK, MISSING),
    "bad chunk": (CHUNKED + b"ready\r\n", "the response has an invalid chunk size"),
    "at the limit": (OK + b"\r\n" + b"ready".rjust(limits.CHECK_BODY_BYTES), None),
    "past the limit": (OK + b"\r\n" + b"ready".rjust(limits.CHECK_BODY_BYTES + 1), TOO_LATE),
    "expands past the limit": (GZIP + gzip.compress(b"ready".rjust(1_000_000)), TOO_LATE),
}
BROKEN = {
    "nothing": (b"", "the server closed the connection"),
    "only 100": (b"HTTP/1.1 100 Continue\r\n\r\n", "the server closed the connection"),
    "101": (b"HTTP/1.1 101 Switching\r\n\r\n", "status 101"),
    "503 after 103": (b"HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 503 Busy\r\n" + BODY, "status 503"),
    "HTTP/0.9": (b"ready", NOT_HTTP),
    "SSH": (b"SSH-2.0-OpenSSH\r\n", NOT_HTTP),
    "TLS": (b"\x15\x03\x01\x00\x02\x02\x46", "the server expects TLS: use an https:// URL"),
    "endless line": (b"x" * 600_000, "the response's headers and framing exceed 512 KiB"),
    "endless 100": (
        b"HTTP/1.1 100 Continue\r\n\r\n" * 22_000,
        "the response's headers and framing exceed 512 KiB",
    ),
}


class Server:
    """Sends each of `responses` once, and repeats the last one."""

    def __init__(self) -> None:
        self.url = ""
        self.responses = [OK + BODY]
        self.requests: list[bytes] = []
        self.stays_open = False
        self.handlers: list[asyncio.Task] = []

    async def answer(self, reader, writer) -> None:
        self.handlers.append(asyncio.current_task())
        with suppress(ConnectionError):
            with closing(writer):
                self.requests.append(await reader.readuntil(b"\r\n\r\n"))
                writer.write(self.responses[: len(self.requests)][-1])
                if self.stays_open:
                    await reader.read()
            await writer.wait_closed()


@pytest.fixture
async def server():
    server = Server()
    async with await asyncio.start_server(server.answer, "127.0.0.1", 0) as listener:
        server.url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        yield server
        await asyncio.gather(*server.handlers)


async def curl(url: str) -> tuple[int, bytes]:
    options = (
        "-q",
        "--silent",
        "--insecure",
        "--noproxy",
        "*",
        "--globoff",
        "--path-as-is",
        "--write-out",
        "%{http_code}",
    )
    process = await asyncio.create_subprocess_exec("curl", *options, url, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    return int(output[-3:]), output[:-3]


async def registered_check(url: str) -> str | None:
    failure = await CheckRunner().bind(HealthCheck(url, name="web"), ServiceInstance(("127.0.0.1",)), 60)()
    return failure and failure.removeprefix("web: ")


def redirect(location: str, headers: str = "") -> bytes:
    return f"HTTP/1.1 302 Found\r\nLocation: {location}\r\n{headers}\r\n".encode()


@needs("curl")
@pytest.mark.parametrize("name", WORKING)
async def test_a_server_that_works_for_curl_passes(server, name):
    server.responses = [WORKING[name]]
    status, body = await curl(server.url)
    assert (status, body[:5]) == (200, b"ready")
    assert await registered_check(server.url) is None
    assert await HttpProber().probe(server.url, contains="ready") is None
    assert await HttpProber().probe(server.url, contains="absent") in (MISSING, TOO_LATE, BROTLI)


@needs("curl")
@pytest.mark.parametrize("name", BODIES)
async def test_the_body_matters_only_with_contains(server, name):
    response, reason = BODIES[name]
    server.responses = [response]
    assert (await curl(server.url))[0] == 200
    assert await HttpProber().probe(server.url) is None
    assert await HttpProber().probe(server.url, contains="ready") == reason


@needs("curl")
@pytest.mark.parametrize("name", BROKEN)
async def test_a_broken_server_fails_with_a_reason(server, name):
    response, reason = BROKEN[name]
    server.responses = [response]
    assert (await curl(server.url))[0] != 200
    assert await registered_check(server.url) == reason


@needs("curl")
@pytest.mark.parametrize(
    "path", ["", "?a", "/?a=%2F&b=%2f+c", "/%7e/%zz", "//a/../b/.", "/a?", '/[{|"}]#b?c']
)
async def test_the_url_is_sent_as_written(server, path):
    await curl(server.url + path)
    await registered_check(server.url + path)
    from_curl, from_probe = (request.splitlines()[:2] for request in server.requests)
    assert from_probe == from_curl


@pytest.mark.parametrize("response", [OK + BODY, CHUNKED + b"0\r\n\r\n", b"HTTP/1.1 204 Empty\r\n\r\n"])
async def test_the_server_need_not_close_the_connection(server, response):
    server.responses = [response]
    server.stays_open = True
    assert await HttpProber().probe(server.url, contains="absent") == MISSING


async def test_passwords_and_cookies_follow_redirects_only_to_the_same_server(server):
    other_host = server.url.replace("127.0.0.1", "localhost")
    server.responses = [redirect("/é ?a=%2F", "Set-Cookie: a=b; Path=/\r\n"), redirect(other_host), OK]
    assert await registered_check(server.url.replace("//", "//me:p%40ss@")) is None
    assert server.requests[1].startswith(b"GET /%C3%A9%20?a=%2F ")
    assert [b"Basic bWU6cEBzcw==\r\n" in request for request in server.requests] == [True, True, False]
    assert [b"Cookie: a=b\r\n" in request for request in server.requests] == [False, True, False]


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (redirect("/"), "more than 10 redirects"),
        (redirect("http://["), "the redirect doesn't lead to a valid HTTP or HTTPS URL"),
        (redirect("about:blank"), "the redirect doesn't lead to a valid HTTP or HTTPS URL"),
        (b"HTTP/1.1 302 Found\r\n\r\n", "status 302 without a Location header"),
    ],
)
async def test_bad_redirects_fail(server, response, reason):
    server.responses = [response]
    assert await registered_check(server.url) == reason


HTTP2_SERVER = """
const pem = require("fs").readFileSync(process.argv[1]);
const server = require("http2").createSecureServer({ key: pem, cert: pem }, (request, response) => {
  response.writeHead(request.url === "/?a=%2F" ? 200 : 503);
  response.end(" ".repeat(60000) + "ready");
});
server.listen(0, "127.0.0.1", () => console.log(String(server.address().port)));
"""


@pytest.fixture
def http2_url(tmp_path):
    options = "req -x509 -newkey ed25519 -nodes -subj /CN=test -keyout -"
    pem = tmp_path / "server.pem"
    pem.write_bytes(subprocess.check_output(["openssl", *options.split()]))
    with subprocess.Popen(["node", "-e", HTTP2_SERVER, pem], stdout=subprocess.PIPE) as process:
        yield f"https://127.0.0.1:{int(process.stdout.readline())}/?a=%2F"
        process.kill()


@needs("curl", "node", "openssl")
async def test_a_server_that_speaks_only_http2_passes(http2_url):
    prober = HttpProber(insecure=True)
    assert (await curl(http2_url))[0] == 200
    assert await prober.probe(http2_url) is None
    assert await prober.probe(http2_url, contains="ready") is None
    assert await prober.probe(http2_url, contains="absent") == MISSING
    assert await prober.probe(http2_url + "x") == "status 503"
