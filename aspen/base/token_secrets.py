"""The rules for a token secret that the user supplies.

Only a fast hash of a secret is stored, so the secret must be too random to guess from a backup. No test can
prove that. These rules reject what was obviously typed, counted or repeated.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

from aspen.errors import FieldError
from aspen.limits import TOKEN_SECRET_MAX_CHARS, TOKEN_SECRET_MIN_CHARS

SECRET_FORMAT: Final = re.compile(rf"[A-Za-z0-9_+/=-]{{{TOKEN_SECRET_MIN_CHARS},{TOKEN_SECRET_MAX_CHARS}}}")
_WORDS: Final = re.compile(r"([A-Z]?[a-z]+[_-]){3,}[A-Z]?[a-z]*\d*|[a-z]*[g-z][a-z]*\d*|\d{,38}")
"""Matches words, and numbers of less than 128 bits."""
_MIN_CHARACTERS: Final = 7
_MIN_PAIRS: Final = 18
_MIN_STEPS: Final = 9
_ADVICE: Final = "generate one with `openssl rand -hex 32`"


def bare_secret(name: str, text: str) -> str:
    """Return the secret, given either that or the whole token with this name."""
    return text.strip().removeprefix(f"{name}.")


def parse_secret(name: str, text: str) -> str:
    """Like `bare_secret`, but raise `InputError` if the secret is weak. The message never quotes it."""
    secret = bare_secret(name, text)
    if not SECRET_FORMAT.fullmatch(secret):
        raise FieldError(
            "secret",
            f"a token's secret must be {TOKEN_SECRET_MIN_CHARS} to {TOKEN_SECRET_MAX_CHARS} characters of "
            f"hex or base64: {_ADVICE}",
        )
    pairs = set(pairwise(secret.encode()))
    steps = {second - first for first, second in pairs}
    is_regular = len(set(secret)) < _MIN_CHARACTERS or len(pairs) < _MIN_PAIRS or len(steps) < _MIN_STEPS
    if is_regular or _WORDS.fullmatch(secret):
        raise FieldError("secret", f"the token's secret doesn't look random: {_ADVICE}")
    return secret
