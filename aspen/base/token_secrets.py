"""The rules for a token secret that the user supplies, and the hiding of tokens in URLs.

Only a fast hash of a secret is stored, so the secret must be too random to guess from a backup. No test can
prove that. These rules reject what was obviously typed, counted or repeated.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

from aspen.base.z32 import KEY_CHARS
from aspen.errors import FieldError

# Minimum length of a token secret that the user supplies. In hex, this is 128 bits.
_TOKEN_SECRET_MIN_CHARS: Final = 32
# Maximum length of a token secret that the user supplies.
_TOKEN_SECRET_MAX_CHARS: Final = 128

SECRET_FORMAT: Final = re.compile(rf"[A-Za-z0-9_+/=-]{{{_TOKEN_SECRET_MIN_CHARS},{_TOKEN_SECRET_MAX_CHARS}}}")
_WORDS: Final = re.compile(r"([A-Z]?[a-z]+[_-]){3,}[A-Z]?[a-z]*\d*|[a-z]*[g-z][a-z]*\d*|\d{,38}")
"""Matches words, and numbers of less than 128 bits."""
_MIN_CHARACTERS: Final = 7
_MIN_PAIRS: Final = 18
_MIN_STEPS: Final = 9
_ADVICE: Final = "generate one with `openssl rand -hex 32`"
_LONG_SEGMENT: Final = re.compile(rf"(\bhttps?://[^/\s]*)|(?<=/)[^/\s]{{{_TOKEN_SECRET_MIN_CHARS},}}")
"""The first group skips the host of a URL."""
_PUBLIC_KEY: Final = re.compile(rf"[13-9a-km-uw-z]{{{KEY_CHARS}}}")


def hide_url_tokens(text: str) -> str:
    """Redact whatever may be a token in a request's path, or in the URLs of a text.

    A client may misplace or mangle its token, so this hides every long segment that isn't a public key.
    """
    return _LONG_SEGMENT.sub(
        lambda match: match[0] if match[1] or _PUBLIC_KEY.fullmatch(match[0]) else "[redacted]", text
    )


def bare_secret(name: str, text: str) -> str:
    """Return the secret, given either that or the whole token with this name."""
    return text.strip().removeprefix(f"{name}.")


def parse_secret(name: str, text: str) -> str:
    """Like `bare_secret`, but raise `InputError` if the secret is weak. The message never quotes it."""
    secret = bare_secret(name, text)
    if not SECRET_FORMAT.fullmatch(secret):
        raise FieldError(
            "secret",
            f"a token's secret must be {_TOKEN_SECRET_MIN_CHARS} to {_TOKEN_SECRET_MAX_CHARS} characters of "
            f"hex or base64: {_ADVICE}",
        )
    pairs = set(pairwise(secret.encode()))
    steps = {second - first for first, second in pairs}
    is_regular = len(set(secret)) < _MIN_CHARACTERS or len(pairs) < _MIN_PAIRS or len(steps) < _MIN_STEPS
    if is_regular or _WORDS.fullmatch(secret):
        raise FieldError("secret", f"the token's secret doesn't look random: {_ADVICE}")
    return secret
