"""`aspen zone key`: the TSIG keys that sign transfers, updates and NOTIFY.

A secret is made up by the node and printed once, or read from standard input; never an argument,
which other users of the machine could see.
"""

from __future__ import annotations

import base64
import re
from typing import Annotated, Any, Final, Literal

from aspen.cli.command import Group, argument, option
from aspen.cli.common import Nodes, input_text
from aspen.cli.names import rule_argument
from aspen.errors import InputError
from aspen.limits import TSIG_FILE_BYTES

app = Group("TSIG keys, for transfers, updates and NOTIFY.")

Algorithm = Literal[
    "hmac-sha256",
    "hmac-sha384",
    "hmac-sha512",
    "hmac-sha224",
    "hmac-sha1",
    "hmac-md5",
    "hmac-md5.sig-alg.reg.int",  # as BIND's files may have it
]
Name = Annotated[str, argument("NAME", "The key's name, a domain name.")]


@app.command()
def add(
    nodes: Nodes,
    name: Name,
    algorithm: Annotated[
        Algorithm,
        option(
            "HASH",
            "hmac-sha256, hmac-sha384 or hmac-sha512; hmac-sha224, hmac-sha1 or hmac-md5 for clients "
            "that have nothing better.",
            case_sensitive=False,
        ),
    ] = "hmac-sha256",
    stdin: Annotated[
        bool, option("--secret-stdin", "Read the secret from standard input, in base64, or a key file.")
    ] = False,
    only: Annotated[
        list[str] | None,
        option(
            "'NAME TYPE'",
            "Names and types that it may change by dynamic update, as in '_acme-challenge.* TXT' or "
            "'*.dyn.example.com A,AAAA'; repeat it for more. By default everything.",
            parser=rule_argument,
        ),
    ] = None,
    replace: Annotated[bool, option("--replace", "Exchange a key that is there.")] = False,
    knot: Annotated[
        bool,
        option("--knot", "Print the key for Knot's tools (kdig -k, knsupdate -k): algorithm:name:secret."),
    ] = False,
) -> None:
    """Add a key. Prints it as a clause for BIND's tools (nsupdate -k, dig -k) if the secret is new."""
    secret, of_file = _read_secret() if stdin else (None, "")
    rules = only or ()
    added = nodes.ask(
        lambda client: client.tsig_key_put(name, of_file or algorithm, secret, replace=replace, only=rules)
    )
    if knot:
        text = f"{added['algorithm']}:{added['name']}:{added.get('secret', secret)}"
    elif "secret" in added:
        text = 'key "{name}" {{\n\talgorithm {algorithm};\n\tsecret "{secret}";\n}};'.format_map(added)
    else:
        text = f"added {added['name']} ({added['algorithm']})"
    nodes.show(added, text)


@app.command("list")
def list_keys(nodes: Nodes) -> None:
    """List the keys by name, without their secrets."""
    keys: list[dict[str, Any]] = nodes.ask(lambda client: client.tsig_keys())
    rows = [(key["name"], key["algorithm"], "; ".join(key.get("only", ()))) for key in keys]
    nodes.show_table({"keys": keys}, ("key", "algorithm", "only"), rows)


@app.command()
def remove(nodes: Nodes, name: Name) -> None:
    """Remove a key: what is signed with it is refused from now on. Exits 3 if there is none."""
    removed = nodes.ask(lambda client: client.tsig_key_delete(name))
    full = removed["name"].removesuffix(".") + "."  # nodes repeat the name as it was typed
    nodes.show({**removed, "name": full}, f"removed {full}")


_SECRET: Final = re.compile(
    r"""(?:\bsecret[ \t:]|^key:|^hmac-\w+:[^:\s]+:|\bhmac-[\w.-]+[ ](?=\S+$))"""
    r"""\s*["']?([\w+/]+=*)(?=["';\s]|$)""",
    re.IGNORECASE | re.MULTILINE,
)
"""In the files of BIND, Knot and NSD, of dnssec-keygen, as Knot's tools take it, and `pdnsutil` prints it."""
_ALGORITHM: Final = re.compile(
    r"(?:\balgorithm\b.*?|^|[ ](?=\S+ \S+$))hmac[-_](md5|sha\d+)", re.IGNORECASE | re.MULTILINE
)


def _read_secret() -> tuple[str, str]:
    """The secret on standard input, and its algorithm if a whole key file is there. Raises `InputError`,
    without the secret."""
    text = input_text(TSIG_FILE_BYTES)
    secrets = _SECRET.findall(text) or ["".join(text.split())]
    if len(secrets) > 1:
        raise InputError(f"there are {len(secrets)} keys on standard input: leave only one")
    try:
        base64.b64decode(secrets[0], validate=True)
    except ValueError:
        raise InputError("the secret on standard input is not base64") from None
    if not secrets[0]:
        raise InputError("there is no secret on standard input")
    algorithm = _ALGORITHM.search(text)
    return secrets[0], f"hmac-{algorithm[1].lower()}" if algorithm else ""
