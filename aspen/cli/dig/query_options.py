"""Parses dig's query options, such as `+short` and `+timeout=2`.

As in dig, `+noNAME` turns an option off, a name may be abbreviated, and later options override earlier ones.
Every option either takes effect or is an error.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import typer

from aspen.base.limits import DNS_UDP_EDNS_BYTES
from aspen.cli.durations import duration
from aspen.errors import InputError

# By default, `aspen dig` waits this long for each response, and sends a query this many times.
_DIG_TIMEOUT_MS: Final = 3_000
_DIG_TRIES: Final = 2
# These are the largest values of its options +timeout and +tries.
_DIG_TIMEOUT_MAX_MS: Final = 3_600_000
_DIG_TRIES_MAX: Final = 100

_DIG_SPLIT_CHARS: Final = 56
"""By default, dig splits long base64 and hexadecimal fields into chunks of this size."""
_DOH_PATH: Final = "/dns-query"
_UINT16_MAX: Final = 65_535

_DISPLAY_PARTS: Final = ("comments", "question", "answer", "authority", "additional", "stats")
"""The parts of the output, which `+all` and `+noall` set together."""
_OUTPUT_OPTIONS: Final = (*_DISPLAY_PARTS, "all", "short", "split", "ttlid", "class")
_DEFAULT_ON: Final = (
    *("comments", "question", "answer", "authority", "additional", "ttlid", "class"),
    *("recurse", "adflag", "edns"),
)
_DEFAULT_OFF: Final = ("stats", "short", "dnssec", "cdflag", "nsid", "ignore", "tcp", "tls")
_HTTP_OPTIONS: Final = ("https", "https-get", "http-plain", "http-plain-get")
_VALUE_OPTIONS: Final = ("timeout", "tries", "retry", "bufsize", "split", "tls-ca", "tls-hostname")

_ALIASES: Final = {
    "vc": "tcp",
    "do": "dnssec",
    "rdflag": "recurse",
    "https-post": "https",
    "http-plain-post": "http-plain",
    # dig accepts these abbreviations although they are ambiguous.
    "ad": "adflag",
    "ttl": "ttlid",
    "co": "comments",
}

_ALWAYS_ON: Final = ("crypto", "fail", "idnin")
_ALWAYS_OFF: Final = (
    *("aaflag", "aaonly", "badcookie", "besteffort", "cmd", "cookie", "defname", "dns64prefix", "domain"),
    *("ednsflags", "ednsnegotiation", "ednsopt", "expandaaaa", "expire", "header-only", "identify", "idnout"),
    *("keepalive", "keepopen", "multiline", "ndots", "nssearch", "onesoa", "opcode", "padding", "qid", "qr"),
    *("quic", "raflag", "rrcomments", "search", "showsearch", "subnet", "tcflag", "tls-certfile"),
    *("tls-keyfile", "trace", "ttlunits", "unknownformat", "yaml", "zflag"),
)
"""Options of dig and kdig that can't be changed here. Asking for the existing behavior is allowed."""
_ALTERNATIVES: Final = {
    "yaml": "use --json",
    "trace": "use dig, or `aspen zone dnssec ZONE --check-parent` to check the DS record in a parent zone",
    "nssearch": "use dig, or query each server with @SERVER",
    "multiline": "use dig, or +split=N to split long fields",
    "quic": "use kdig, or +tls or +https",
    "subnet": "use dig, or --as ADDRESS to see the answer for another client",
    **dict.fromkeys(("search", "showsearch", "defname", "domain", "ndots"), "give the fully qualified name"),
}

_NAMES: Final = (
    *("all", *_DEFAULT_ON, *_DEFAULT_OFF, *_HTTP_OPTIONS, *_VALUE_OPTIONS),
    *(*_ALIASES, *_ALWAYS_ON, *_ALWAYS_OFF),
)


class QueryOptions:
    """How to send a query and print its response. The constructor raises `InputError`."""

    def __init__(self, words: Iterable[str]) -> None:
        self.enabled = set(_DEFAULT_ON)
        """The names of the on/off options that are on."""
        self.timeout_s = _DIG_TIMEOUT_MS / 1_000
        self.tries = _DIG_TRIES
        self.udp_bytes = DNS_UDP_EDNS_BYTES
        self.http = ""
        """One of `_HTTP_OPTIONS`, or empty if the query isn't sent over HTTP."""
        self.http_path = _DOH_PATH
        self.verifies_certificate = False
        self.ca_file: str | None = None
        self.tls_hostname: str | None = None
        self.has_dig_layout = False
        """Whether records are laid out exactly as by dig, for scripts that use `+short` or `+noall`."""
        self.output_words: list[str] = []
        """The given options that affect only the text output."""
        self._split_chars: int | None = None
        self._with_value: set[str] = set()
        for word in words:
            try:
                self._apply(word)
            except (InputError, typer.BadParameter) as error:
                raise InputError(f"{word}: {error.args[0]}") from None
        self._check_combination()

    @property
    def uses_tls(self) -> bool:
        return self.http.startswith("https") or "tls" in self.enabled

    @property
    def split_chars(self) -> int:
        """The chunk size for long base64 and hexadecimal fields, or 0 if they aren't split."""
        if self._split_chars is not None:
            return self._split_chars
        return _DIG_SPLIT_CHARS if self.has_dig_layout else 0

    def shorten(self) -> None:
        """Print only the data of the answer records."""
        self.enabled -= set(_DISPLAY_PARTS)
        self.enabled |= {"short", "answer"}

    def _apply(self, word: str) -> None:
        keyword, equals, text = word.removeprefix("+").partition("=")
        value = text if equals else None
        is_on = not keyword.lower().startswith("no")
        name = _full_name(keyword.lower().removeprefix("no"))
        if value is not None:
            if name in self._with_value:
                raise InputError(f"+{name} takes one value, but was given twice")
            self._with_value.add(name)
        if name in _OUTPUT_OPTIONS:
            self.output_words.append(word)
        if name in _ALWAYS_ON or name in _ALWAYS_OFF:
            if is_on != (name in _ALWAYS_ON):
                raise InputError(f"`aspen dig` doesn't support this: {_ALTERNATIVES.get(name, 'use dig')}")
        elif name in _HTTP_OPTIONS:
            self._set_http(name if is_on else "", value)
        elif name in _VALUE_OPTIONS and is_on:
            self._set_value(name, value)
        elif name == "edns" and value not in (None, "0"):
            raise InputError("`aspen dig` supports only EDNS version 0: use dig")
        elif value is not None and name != "edns":
            raise InputError("this option takes no value")
        elif name in _VALUE_OPTIONS:
            self._unset_value(name)
        else:
            self._switch(name, is_on)

    def _switch(self, name: str, is_on: bool) -> None:
        names = set(_DISPLAY_PARTS) if name == "all" else {name}
        self.enabled = self.enabled | names if is_on else self.enabled - names
        if name == "all" and not is_on:
            self.has_dig_layout = True
        if name == "short" and is_on:
            self.has_dig_layout = True
            self.shorten()

    def _set_http(self, name: str, path: str | None) -> None:
        if path is not None and not (path.startswith("/") and path.isascii() and " " not in path):
            raise InputError(f"expected a path such as {_DOH_PATH}. Give the server as @SERVER")
        self.http = name
        self.http_path = path or _DOH_PATH

    def _set_value(self, name: str, value: str | None) -> None:
        if name == "tls-ca":
            self.verifies_certificate = True
            self.ca_file = value
        elif not value:
            raise InputError(f"this option needs a value, as in +{name}=VALUE")
        elif name == "tls-hostname":
            self.verifies_certificate = True
            self.tls_hostname = value
        elif name == "timeout":
            self.timeout_s = duration(minimum=0.001, maximum=_DIG_TIMEOUT_MAX_MS / 1_000)(value)
        elif name == "tries":
            self.tries = _parse_number(value, 1, _DIG_TRIES_MAX)
        elif name == "retry":
            self.tries = 1 + _parse_number(value, 0, _DIG_TRIES_MAX - 1)
        elif name == "bufsize":
            self.udp_bytes = _parse_number(value, 0, _UINT16_MAX)
        else:
            chars = _parse_number(value, 0, _UINT16_MAX)
            self._split_chars = chars + -chars % 4  # Like dig, round up to whole groups of base64.

    def _unset_value(self, name: str) -> None:
        if name == "split":
            self._split_chars = 0
        elif name == "tls-ca":
            self.verifies_certificate = self.tls_hostname is not None
            self.ca_file = None
        elif name == "tls-hostname":
            self.tls_hostname = None
        else:
            raise InputError("this option can't be turned off")

    def _check_combination(self) -> None:
        if self.verifies_certificate and not self.uses_tls:
            raise InputError("+tls-ca and +tls-hostname need +tls or +https")
        if "tls" in self.enabled and self.http:
            raise InputError(f"+tls and +{self.http} are different transports: choose one")
        needs_edns = self.enabled & {"dnssec", "nsid"} or self.udp_bytes != DNS_UDP_EDNS_BYTES
        if needs_edns and "edns" not in self.enabled:
            raise InputError("+dnssec, +nsid and +bufsize need EDNS: remove +noedns")


def _full_name(keyword: str) -> str:
    """Expand an abbreviation or an alias."""
    matches = [keyword] if keyword in _NAMES else [name for name in _NAMES if name.startswith(keyword)]
    names = sorted({_ALIASES.get(name, name) for name in matches})
    if not (keyword and names):
        raise InputError("no such query option: see `aspen dig --help`")
    if len(names) > 1:
        raise InputError(f"this could mean {' or '.join(f'+{name}' for name in names)}")
    return names[0]


def _parse_number(text: str, minimum: int, maximum: int) -> int:
    is_short_number = text.isascii() and text.isdigit() and len(text) <= len(str(maximum))
    if not (is_short_number and minimum <= int(text) <= maximum):
        raise InputError(f"expected a number from {minimum} to {maximum}")
    return int(text)
