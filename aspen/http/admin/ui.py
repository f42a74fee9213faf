"""The dashboard, `/ui`: static files.

They are read once at the start, so a path can't reach any other file. They contain no secrets and are served
without the admin token; the page asks for the token to get its data. The content security policy limits the
page to its own origin and forbids inline scripts and styles, and Trusted Types keep text of records and keys
from becoming markup.
"""

from __future__ import annotations

from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Final

from aiohttp import web

from aspen.errors import HttpError
from aspen.http.server.listeners import DASHBOARD_PATH as PATH
from aspen.http.server.routing import Call, Router
from aspen.operations import Operation, PathParameter, Right

INDEX: Final = "index.html"
_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS: Final = {
    # Browsers revalidate each time (304), because a node of another version has another page.
    "Cache-Control": "no-cache",
    "Content-Security-Policy": POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Permissions-Policy": "camera=(), geolocation=(), microphone=()",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
_SHOWN: Final = {media_type.partition(";")[0]: {"type": "string"} for media_type in _TYPES.values()}


def add_dashboard(router: Router) -> None:
    found: dict[str, tuple[bytes, str, str]] = {}  # content, entity tag and media type
    folder = Path(__file__).parents[2] / "ui"
    for entry in folder.rglob("*"):
        if media_type := _TYPES.get(entry.suffix):
            name, body = entry.relative_to(folder).as_posix(), entry.read_bytes()
            found[name] = body, blake2b(body, digest_size=12).hexdigest(), media_type

    async def redirect(call: Call) -> web.StreamResponse:
        """The links in the page are relative to `/ui/`."""
        return web.Response(status=308, headers={**_HEADERS, "Location": "ui/"})

    async def get(call: Call, name_untrusted: str) -> web.StreamResponse:
        if (name_untrusted or INDEX) not in found:
            raise HttpError(404, "not_found", "the dashboard doesn't have this file")
        body, etag, media_type = found[name_untrusted or INDEX]
        headers = {**_HEADERS, "ETag": f'"{etag}"'}
        if any(tag.value in (etag, "*") for tag in call.request.if_none_match or ()):
            return web.Response(status=304, headers=headers)
        return web.Response(body=body, headers={**headers, "Content-Type": media_type})

    page = partial(Operation, right=Right.PAGE, tag="ui")
    moved = page(
        f"GET {PATH}", "The dashboard", "It is at `/ui/`.", status=308, headers={"Location": "Where."}
    )
    file = page(
        f"GET {PATH}/{{file}}",
        "A file of the dashboard",
        "The file.",
        _SHOWN,
        {304: "The client has it.", 404: "There is no such file."},
        in_path=(PathParameter("file", "Its name; none is the page itself.", {"enum": sorted(found)}),),
        headers={"ETag": "Of its content."},
    )
    router.add({moved: redirect, file: get})
