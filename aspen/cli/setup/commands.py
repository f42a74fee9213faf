"""The `aspen setup` command."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

from aspen.base import limits
from aspen.cli.command import option
from aspen.cli.common import Output, read_stdin
from aspen.errors import AspenError, InputError


def setup(
    output: Output,
    join: Annotated[
        str | None, option("TICKET", "Join the cluster of this setup ticket. - reads it from standard input.")
    ] = None,
    restore: Annotated[
        Path | None, option("FILE", "Create the cluster from this backup. It needs the old cluster secret.")
    ] = None,
    address: Annotated[
        list[str] | None,
        option("IP", "This machine's address. Repeat it to serve on several. [that of the default route]"),
    ] = None,
    public_address: Annotated[
        str | None, option("IP", "The address at which others reach this machine through NAT. [none]")
    ] = None,
    origin: Annotated[
        str | None,
        option("DOMAIN", "The domain for services and pkarr records. [aspen.<host's domain> or aspen.test]"),
    ] = None,
    acme: Annotated[
        bool | None,
        option(
            "--acme/--no-acme",
            "Serve https://ORIGIN with a certificate from Let's Encrypt, and accept its terms. [no]",
        ),
    ] = None,
    open_publishing: Annotated[
        bool | None,
        option("--open-publishing/--no-open-publishing", "Let anybody publish pkarr packets. [no]"),
    ] = None,
    dry_run: Annotated[bool, option("--dry-run", "Show the files, and change nothing.")] = False,
) -> None:
    """Make this machine a member of a production cluster.

    Run it as root on the first machine, which prints the command for the others. It sets up DNS on port 53,
    the dashboard and the pkarr relay over HTTPS, the systemd service and nightly backups. On a terminal, it
    asks for what the options leave open.

    With --acme, it also prints the delegation to enter at the parent zone, and the relay's URL for iroh.
    Without --open-publishing, that relay is private: its URL contains a token.

    --restore takes the cluster secret from /etc/aspen/aspen.env or ASPEN_CLUSTER_SECRET, or asks for it.

    It never overwrites a secret, an edited file or data. If it fails or is interrupted, run it again.
    """
    if join is not None and restore is not None:
        raise InputError("use --restore on the first machine, and --join on the others")
    if (join is not None or restore is not None) and (origin, acme, open_publishing) != (None, None, None):
        flag, source = ("--restore", "backup") if join is None else ("--join", "cluster")
        raise InputError(
            f"with {flag}, the origin, ACME and publishing come from the {source}: omit those options, and "
            "use `aspen config set` to change them"
        )
    if os.geteuid() != 0:
        raise AspenError("this command needs access to /etc/aspen: run it as root, for example with sudo")

    from aspen.base.telemetry import logs
    from aspen.cli.setup import steps, summary
    from aspen.cli.setup.machine import Machine
    from aspen.cli.setup.plan import make_plan, parse_setup_ticket
    from aspen.cli.setup.questions import Questions
    from aspen.config import LogFormat, LogLevel

    logs.configure(LogFormat.CONSOLE, LogLevel.ERROR)
    ticket_text = read_stdin(limits.TICKET_CHARS) if join == "-" else join
    ticket = None if ticket_text is None else parse_setup_ticket(ticket_text)
    has_terminal = sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()
    questions = Questions(
        address=",".join(address) if address else None,
        public_address=public_address,
        origin=origin,
        acme=acme,
        open_publishing=open_publishing,
        is_interactive=has_terminal and not output.as_json,
    )
    machine = Machine()
    plan = make_plan(machine, questions, ticket, restore)
    if dry_run:
        summary.show_plan(output, machine, plan)
    else:
        node = steps.run(machine, plan, questions, output.note)
        summary.show_result(output, machine, plan, node)
