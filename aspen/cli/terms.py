"""Shows people the usual terms for words that are fixed in JSON and in piped output, such as `alike`.

The terms are in `aspen/ui/terms.json`, because the dashboard uses them too.
"""

import json
import sys
from functools import cache
from pathlib import Path


def term(word: str) -> str:
    """Return the term that a terminal shows for the word. A pipe gets the word itself."""
    return _read_terms().get(word, word) if sys.stdout.isatty() else word


def reword(message: str, check: str) -> str:
    """Apply `term` to the message of a check, which may quote the check's name or the code `wrong_cookie`."""
    return message.replace(f"`{check}`", f"`{term(check)}`").replace("wrong_cookie", term("wrong_cookie"))


@cache
def _read_terms() -> dict[str, str]:
    terms: dict[str, str] = json.loads((Path(__file__).parents[1] / "ui" / "terms.json").read_bytes())
    return terms
