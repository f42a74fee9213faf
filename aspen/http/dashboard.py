"""Serves the dashboard's static files under `/ui`.

The files are read once at startup, so no request path can reach any other file. They contain no secrets and
are served without authentication. The page itself prompts for a token before it fetches any data.

The content security policy restricts the page to its own origin, and forbids inline scripts and styles. It
also requires Trusted Types, so that the contents of records and keys can't be interpreted as markup.
"""

from __future__ import annotations

from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Final

from aspen.errors import HttpError
from aspen.http.server.dispatch import DASHBOARD_PATH
from aspen.http.server.reply import Reply, Response
from aspen.http.server.request import has_cached
from aspen.http.server.routing import Call, Router
from aspen.operations import Operation, PathParameter, Permission

INDEX: Final = "index.html"
_MEDIA_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".json": "application/json",
    ".svg": "image/svg+xml",
}
POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
_HEADERS: Final = {
    # Browsers must revalidate every time, because an upgrade changes the files.
    "Cache-Control": "no-cache",
    "Content-Security-Policy": POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Permissions-Policy": "camera=(), geolocation=(), microphone=()",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
_RESPONSE_SCHEMAS: Final = {
    media_type.partition(";")[0]: {"type": "string"} for media_type in _MEDIA_TYPES.values()
}


def add_dashboard(router: Router) -> None:
    files: dict[str, tuple[bytes, str, str]] = {}  # Maps each name to its content, ETag and media type.
    folder = Path(__file__).parents[1] / "dashboard"
    for entry in folder.rglob("*"):
        if media_type := _MEDIA_TYPES.get(entry.suffix):
            name = entry.relative_to(folder).as_posix()
            body = entry.read_bytes()
            files[name] = body, blake2b(body, digest_size=12).hexdigest(), media_type

    async def redirect(call: Call) -> Response:
        """Add the trailing slash, because the page's links are relative to `/ui/`."""
        return Reply(status=308, headers={**_HEADERS, "Location": "ui/"})

    async def get(call: Call, name_untrusted: str) -> Response:
        name = name_untrusted or INDEX
        if name not in files:
            raise HttpError(404, "not_found", "no such dashboard file")
        body, etag, media_type = files[name]
        headers = {**_HEADERS, "ETag": f'"{etag}"'}
        if has_cached(call.request, headers["ETag"]):
            return Reply(status=304, headers=headers)
        return Reply(body=body, headers={**headers, "Content-Type": media_type})

    page_operation = partial(Operation, right=Permission.PAGE, tag="ui")
    redirect_operation = page_operation(
        f"GET {DASHBOARD_PATH}",
        "Open the dashboard",
        "A redirect to `/ui/`.",
        status=308,
        headers={"Location": "The dashboard's relative URL."},
    )
    file_name = PathParameter(
        "file", "The file name, or empty for the index page.", schema={"enum": sorted(files)}
    )
    file_operation = page_operation(
        f"GET {DASHBOARD_PATH}/{{file}}",
        "Get a dashboard file",
        "The file.",
        answer=_RESPONSE_SCHEMAS,
        errors={304: "The client's cached copy is current.", 404: "There is no such file."},
        in_path=(file_name,),
        headers={"ETag": "A hash of the file's content."},
    )
    router.add({redirect_operation: redirect, file_operation: get}, {file_name: str})
