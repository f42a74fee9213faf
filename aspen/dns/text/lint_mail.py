"""Lint checks for the mail policies in TXT records: SPF, DKIM, DMARC, MTA-STS and TLS reporting.

Mail servers ignore a malformed policy, or reject the mail, and in neither case tell the domain's owner.
Each check returns a warning, or an empty string if the text looks fine.
"""

from __future__ import annotations

import base64
import ipaddress
import re
from typing import Final

_SPF_VERSION: Final = "v=spf1"
_SPF_LOOKALIKE: Final = re.compile(r"\s*v\s*=\s*spf", re.IGNORECASE)
_SPF_DOMAIN: Final = r"(?:[!-~]+\.[a-z0-9-]*[a-z][a-z0-9-]*\.?|[!-~]*%\{[^{}]+\})"
"""A domain specification, which ends in a top-level label or a macro (RFC 7208 §7.1)."""
_SPF_TERM: Final = re.compile(
    rf"[-+~?]?(?:all|(?:include|exists):{_SPF_DOMAIN}|ptr(?::{_SPF_DOMAIN})?|ip[46]:.+"
    rf"|(?:a|mx)(?::{_SPF_DOMAIN})?(?:/\d\d?)?(?://\d{{1,3}})?)"
    rf"|(?:redirect|exp)={_SPF_DOMAIN}|(?!(?:redirect|exp|include|ip4|ip6|a|mx|v)=)[a-z][\w.-]*=.*",
    re.ASCII,
)
"""A mechanism or a modifier (RFC 7208 §12). Unknown modifiers are allowed, unless they look like a typo."""
_SPF_GLUED_TERM: Final = re.compile(r".(?:include:|ip[46]:|[~?]all$)|\.(?:com|net|org)-all$")
"""The start of a second term within a term, which results from splitting a text without a space."""
_OCTET: Final = "(?:25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_SPF_COMMON_TERM: Final = re.compile(
    rf"[-~]all|a|mx|ip4:(?:{_OCTET}\.){{3}}{_OCTET}(?:/(?:3[0-2]|[12]?[0-9]))?"
)
"""The valid terms that policies mostly consist of, and that would be slow to check with `ipaddress`."""
_SPF_QUALIFIERS: Final = "+-~?"
_SPF_LOOKUP_TERMS: Final = frozenset({"include", "a", "mx", "ptr", "exists", "redirect"})
_SPF_MAX_LOOKUPS: Final = 10
_SPF_MAX_TERM_CHARS: Final = 512
"""No valid term is this long, because the name in it has at most 253 characters."""
_DMARC_POLICIES: Final = ("none", "quarantine", "reject")
_ED25519_KEY_BYTES: Final = 32
_DER_SEQUENCE: Final = 0x30
_DER_LONG_LENGTH: Final = 0x80
_RSA_1024_MIN_BYTES: Final = 135
"""An RSA key of 1,024 bits takes at least this much space in DER."""
_QUOTED_CHARS: Final = 60


def is_spf(text: str) -> bool:
    return text.lower().partition(" ")[0] == _SPF_VERSION


def forbids_all_senders(text: str) -> bool:
    return text.lower().split() == [_SPF_VERSION, "-all"]


def lint_mail_policy(labels: list[bytes], text: str) -> str:
    """Check the joined strings of a TXT record whose owner has these labels."""
    version = text.partition(";")[0].replace(" ", "")
    is_dkim_name = b"_domainkey" in labels[1:]
    is_dmarc_name = labels[:1] == [b"_dmarc"]
    if "\\;" in text and (is_dkim_name or version.lower().startswith(("v=", "k="))):
        return "the text contains `\\;`, an escape from a zone file; remove the backslashes"
    if _SPF_LOOKALIKE.match(text):
        if is_dmarc_name or is_dkim_name:
            return "an SPF policy belongs at the domain that sends the mail (RFC 7208 §3)"
        return _lint_spf(text)
    if version.upper() == "V=DMARC1":
        # A record that merely authorizes reports about another domain has no policy (RFC 7489 §7.1).
        return "" if b"_report" in labels else _lint_dmarc(text)
    if is_dmarc_name and "p" in _tags(text):
        return "a DMARC policy must start with `v=DMARC1;` (RFC 7489 §6.3)"
    if version.upper() == "V=DKIM1" or (is_dkim_name and version.startswith(("k=", "p="))):
        return _lint_dkim(text)
    if is_dkim_name and text.startswith(("MI", "-----BEGIN")):
        return "a DKIM record needs tags around the key, as in `v=DKIM1; p=KEY` (RFC 6376 §3.6.1)"
    if version == "v=STSv1" and not re.fullmatch("[A-Za-z0-9]{1,32}", _tags(text).get("id", "")):
        return "an MTA-STS record needs an `id=` of 1 to 32 letters and digits (RFC 8461 §3.1)"
    if version == "v=TLSRPTv1" and not _tags(text).get("rua", "").startswith(("mailto:", "https:")):
        return "a TLS reporting record needs `rua=mailto:…` or `rua=https://…` (RFC 8460 §3)"
    return ""


def lint_policy_at_apex(text: str) -> str:
    """Check for a policy that clients look up under a special name, and so never find at the zone apex."""
    version = text.partition(";")[0].replace(" ", "").lower()
    name = {
        "v=dmarc1": "_dmarc",
        "v=dkim1": "SELECTOR._domainkey",
        "v=stsv1": "_mta-sts",
        "v=tlsrptv1": "_smtp._tls",
    }.get(version)
    return f"mail servers look for this record at the name {name}, not at the zone apex" if name else ""


def _lint_spf(text: str) -> str:
    if not is_spf(text):
        return "an SPF policy must start with exactly `v=spf1` and a space (RFC 7208 §4.5)"
    terms = text.lower().split()[1:]
    for term in terms:
        if reason := _lint_spf_term(term):
            return f"`{term[:_QUOTED_CHARS]}` {reason}, which invalidates the whole policy (RFC 7208 §4.6)"
    names = [_spf_term_name(term) for term in terms]
    if "all" in terms or "+all" in terms:
        return "`+all` allows every host to send mail for this name; use `-all` or `~all`"
    if "all" in names:
        if "redirect" in names:
            return "`redirect=` is ignored in a policy that contains `all` (RFC 7208 §6.1)"
        if ignored := [term for term in terms[names.index("all") + 1 :] if "=" not in term]:
            return f"`{ignored[0][:_QUOTED_CHARS]}` is ignored, because it follows `all` (RFC 7208 §5.1)"
    lookups = sum(name in _SPF_LOOKUP_TERMS for name in names)
    if lookups > _SPF_MAX_LOOKUPS:
        return f"the policy needs {lookups} lookups, but {_SPF_MAX_LOOKUPS} are allowed (RFC 7208 §4.6.4)"
    return ""


def _spf_term_name(term: str) -> str:
    name = term.lstrip(_SPF_QUALIFIERS)
    for separator in ":/=":
        name = name.partition(separator)[0]
    return name


def _lint_spf_term(term: str) -> str:
    if _SPF_COMMON_TERM.fullmatch(term):
        return ""
    if _SPF_GLUED_TERM.search(term.lstrip(_SPF_QUALIFIERS)):
        return "lacks a space between two terms"
    if len(term) > _SPF_MAX_TERM_CHARS or not _SPF_TERM.fullmatch(term):
        return "is not a valid SPF term"
    mechanism, _, value = term.lstrip(_SPF_QUALIFIERS).partition(":")
    try:
        if mechanism == "ip4":
            ipaddress.IPv4Network(value, strict=False)
        elif mechanism == "ip6":
            ipaddress.IPv6Network(value, strict=False)
    except ValueError:
        return f"is not a valid IPv{mechanism[-1]} address or network"
    return ""


def _tags(text: str) -> dict[str, str]:
    """Parse a list of tags, such as `v=DKIM1; k=rsa` (RFC 6376 §3.2)."""
    pairs = (item.partition("=") for item in text.split(";"))
    return {name.strip().lower(): value.strip() for name, separator, value in pairs if separator}


def _lint_dmarc(text: str) -> str:
    tags = _tags(text)
    if tags["v"] != "DMARC1":
        return "the version must be `DMARC1` in capital letters (RFC 7489 §6.3)"
    for name in ("p", "sp"):
        if tags.get(name, "none").lower() not in _DMARC_POLICIES:
            return f"`{name}=` must be none, quarantine or reject, followed by `;` (RFC 7489 §6.3)"
    if "p" not in tags and "rua" not in tags:
        return "the policy lacks `p=none`, `p=quarantine` or `p=reject` (RFC 7489 §6.3)"
    for name in ("rua", "ruf"):
        if any("@" in uri and ":" not in uri for uri in tags.get(name, "").split(",")):
            return f"each address in `{name}=` must start with `mailto:` (RFC 7489 §6.2)"
    if not re.fullmatch(r"100|\d\d?", tags.get("pct", "100")):
        return "`pct=` must be a number from 0 to 100 (RFC 7489 §6.3)"
    return ""


def _lint_dkim(text: str) -> str:
    tags = _tags(text)
    if "PRIVATE KEY" in text:
        return "this is the private key: publish only the public key, and replace this pair"
    if "p" not in tags:
        return "the record lacks the public key, `p=` (RFC 6376 §3.6.1)"
    if not tags["p"]:  # The key has been revoked.
        return ""
    encoded = "".join(tags["p"].split()).rstrip("=")
    try:
        key = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
    except ValueError:
        return "the key in `p=` is cut off, or is not plain base64 (RFC 6376 §3.6.1)"
    algorithm = tags.get("k", "rsa").lower()
    if algorithm == "ed25519" and len(key) != _ED25519_KEY_BYTES:
        return f"an Ed25519 key has {_ED25519_KEY_BYTES} bytes, not {len(key)} (RFC 8463 §4.2)"
    if algorithm == "rsa" and len(key) != _der_size(key):
        return "the key in `p=` is cut off, or is not an RSA public key (RFC 6376 §3.6.1)"
    if algorithm == "rsa" and len(key) < _RSA_1024_MIN_BYTES:
        return "mail servers reject RSA keys of less than 1,024 bits (RFC 8301 §3.2)"
    return ""


def _der_size(key: bytes) -> int | None:
    """Return the size that a DER sequence declares for itself, or None if `key` isn't one (X.690 §8.1.3)."""
    if len(key) < 2 or key[0] != _DER_SEQUENCE:
        return None
    if key[1] < _DER_LONG_LENGTH:
        return 2 + key[1]
    header_bytes = 2 + key[1] - _DER_LONG_LENGTH
    return header_bytes + int.from_bytes(key[2:header_bytes])
