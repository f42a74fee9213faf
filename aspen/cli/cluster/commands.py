"""`aspen cluster`: members and their changes, backups and recovery, comparison of states, profiles."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any, Final

import typer

from aspen import limits
from aspen.base.z32 import encode_key
from aspen.cli.cluster.members import SPELLINGS, MemberArgument, Members, Timeout, Yes, ms_of
from aspen.cli.command import Group, argument, option
from aspen.cli.common import Advance, DataDir, Nodes, Output, input_text, print_json, progress, writing
from aspen.cli.failures import Exit
from aspen.cli.table import print_table
from aspen.errors import AspenError, ClientOutcomeUnknown, ClientUnavailable, InputError
from aspen.operations.member_names import with_names

if TYPE_CHECKING:
    from aspen.client import NodeClient
    from aspen.client.calls import Json
    from aspen.cluster.offline import Survivor
    from aspen.state.store.backup_format import Decoder

app = Group(
    "Show the cluster, and change its members.\n\n"
    "You can ask any member for a change. The command returns when the change is in effect on that member. "
    "Exit code 5 means that the change may have been made (see `aspen cluster status`); after any other code "
    "except 0, it was not made."
)

PEER_FORM: Final = "NODE@ENDPOINT@HOST:PORT"


@app.command()
def status(nodes: Nodes) -> None:
    """Show the leader, the members and the log, as the node you ask sees them."""
    _show(nodes, nodes.ask(lambda client: client.status()))


@app.command(example="aspen cluster init --member 2@<endpoint id>@192.0.2.2:7300")
def init(
    nodes: Nodes,
    member: Annotated[
        list[str] | None, option(PEER_FORM, "Another founder, already running. Repeatable.")
    ] = None,
) -> None:
    """Found a cluster with the node you ask, and with the members you name.

    The node must not belong to a cluster yet. The other founders must know this node: start them with it
    among their --peers.
    """
    founders = {"members": [_peer(text) for text in member or ()]}
    _show(nodes, nodes.ask(lambda client: client.control("init", founders)))


@app.command(example="aspen cluster add-learner 4@<endpoint id>@192.0.2.4:7300")
def add_learner(
    nodes: Nodes,
    node: Annotated[str, argument(PEER_FORM, "The new member, already running.")],
    timeout: Timeout = None,
) -> None:
    """Add a member that receives the log but has no vote. `promote` gives it a vote.

    No other member may have its node id or endpoint id. For a node that is a member already, this changes its
    address.
    """
    learner = _peer(node)
    _show(nodes, Members(nodes).change("add-learner", learner, timeout))


@app.command()
def promote(nodes: Nodes, node: MemberArgument, timeout: Timeout = None) -> None:
    """Give a learner a vote, as soon as it has caught up with the log."""
    members = Members(nodes)
    _show(nodes, members.change("promote", {"node_id": members.node_id(node)}, timeout))


@app.command()
def remove(nodes: Nodes, node: MemberArgument, timeout: Timeout = None, yes: Yes = False) -> None:
    """Remove a member from the cluster. Asks first if it is healthy and another one is silent.

    If it is the leader, another voter becomes leader first. The removed node reports its removal in its
    status and its log, and stops voting. To use its machine again, delete its data directory (identity.key
    too) and add it as a new member.
    """
    members = Members(nodes)
    node_id = members.node_id(node)
    members.check_loss({node_id}, yes=yes)
    _show(nodes, members.change("remove", {"node_id": node_id}, timeout))


@app.command(example="aspen cluster change-membership 1 2 3")
def change_membership(
    nodes: Nodes,
    voters: Annotated[
        list[str], argument("NODE", f"All future voters, each by {SPELLINGS}. They must be members.")
    ],
    timeout: Timeout = None,
    yes: Yes = False,
) -> None:
    """Make these members the voters, in one step. Present voters that you don't name are removed.

    Asks first if one of these is healthy and another member is silent.
    """
    members = Members(nodes)
    node_ids = [members.node_id(voter) for voter in voters]
    present = {member["node_id"] for member in members.all if member["role"] == "voter"}
    members.check_loss(present - set(node_ids), yes=yes)
    _show(nodes, members.change("change-membership", {"members": node_ids}, timeout))


@app.command()
def transfer_leader(nodes: Nodes, node: MemberArgument, timeout: Timeout = None) -> None:
    """Make another voter the leader."""
    members = Members(nodes)
    _show(nodes, members.change("transfer-leader", {"node_id": members.node_id(node)}, timeout))


@app.command()
def snapshot(nodes: Nodes) -> None:
    """Delete old log entries of the node you ask. Its stored state replaces them.

    Nodes do this by themselves. A member that needs deleted entries receives the state instead.
    """
    answer = nodes.ask(lambda client: client.control("snapshot", {}))
    kept = f"node {answer.get('node_id')} has log entries from index {answer.get('first_index')}"
    nodes.show(answer, f"{kept}; its state is that of index {answer.get('applied_index')}")


@app.command()
def ticket(
    nodes: Nodes,
    signed: Annotated[
        bool, option("--signed", "Anyone who has the ticket can join until it expires: keep it secret.")
    ] = False,
    ttl: Annotated[
        int | None,
        option(
            "SECONDS",
            f"A signed ticket expires after this time. [{limits.TICKET_LIFE_S}]",
            min=limits.TICKET_LIFE_MIN_S,
            max=limits.TICKET_LIFE_MAX_S,
        ),
    ] = None,
) -> None:
    """Print a ticket with which a new node can join: aspen cluster join TICKET.

    A plain ticket has only the cluster's addresses. It isn't secret; the new node must also have the cluster
    secret. A signed ticket is all that a new machine needs, so treat it like a password.
    """
    told = nodes.ask(lambda client: client.ticket(signed=signed or ttl is not None, ttl_s=ttl))
    nodes.show({name: value for name, value in told.items() if value is not None}, told["ticket"])


@app.command(
    example="aspen cluster join aspensigned… --data-dir /var/lib/aspen --host 192.0.2.4",
    context_settings={"allow_extra_args": True, "ignore_unknown_options": True},
)
def join(
    context: typer.Context,
    ticket: Annotated[str, argument("TICKET", "A ticket, or - to read it from standard input.")],
) -> None:
    """Join the cluster that a ticket describes, and run this node until Ctrl-C.

    The command takes all options of `aspen node run`. A new machine may need --data-dir, --host, --node-id
    (by default the next free one) and --learner (a read replica, without a vote). With a plain ticket you
    must set the cluster secret, too. The command prints its progress. If it is interrupted, run it again: it
    continues. Once the node has joined, you can also start it with `aspen node run` and the same --data-dir.
    """
    from aspen.cli.node import run

    text = input_text(limits.TICKET_CHARS).strip() if ticket == "-" else ticket
    if not text:
        raise InputError("the ticket is empty: did `aspen cluster ticket` print one?")
    arguments = ["run", "--show-joining", f"--ticket={text}", *context.args]
    typer.main.get_command(run.app).main(arguments, prog_name="aspen node")


@app.command()
def rotate_identity(nodes: Nodes, timeout: Timeout = None) -> None:
    """Replace the identity key of the node you ask. The cluster stays available.

    The node creates a new key, and the members accept both keys for a while. If the node is the leader,
    another one becomes leader. Then the node restarts with the new key. The command returns when all of this
    is done. Name only one node with --addr. Afterwards correct its endpoint id where you have written it down
    (`peers`).
    """
    told = nodes.talk(lambda client: _rotate(client, ms_of(timeout)))
    nodes.show(told, f"node {told['node_id']} was {told['was']}\nand is now {told['becomes']}")


async def _rotate(client: NodeClient, timeout_ms: int) -> dict[str, Any]:
    import asyncio

    told = await client.control("rotate-identity", {}, timeout_ms=timeout_ms)
    deadline = time.monotonic() + limits.ROTATION_MS / 1000
    while time.monotonic() < deadline:
        await asyncio.sleep(limits.CONTROL_POLL_MS / 1000)
        try:
            status = await client.status()
        except ClientUnavailable:
            continue  # it is starting
        bound = {member["node_id"]: member["endpoint_id"] for member in status.get("members", ())}
        if status["endpoint_id"] == told["becomes"] == bound.get(told["node_id"]):
            return told
    reason = f"node {told['node_id']} has not come back as {told['becomes']} yet: see its log"
    raise ClientOutcomeUnknown(0, "outcome_unknown", reason)


def _peer(text: str) -> dict[str, Any]:
    from aspen.config import format_address, parse_peer

    peer = parse_peer(text, "the member")
    addresses = [] if peer.address is None else [format_address(peer.address)]
    return {"node_id": peer.node_id, "endpoint_id": peer.endpoint_id.hex(), "addresses": addresses}


def _show(nodes: Nodes, answer: dict[str, Any]) -> None:
    if nodes.as_json:
        print_json(answer)
        return
    leader = answer.get("leader_id") or 0
    print(
        f"node {answer.get('node_id')} · {answer.get('role', 'member')} · term {answer.get('term')} · "
        f"{f'leader is node {leader}' if leader else 'no leader is known'}"
    )
    print(f"committed up to {answer.get('commit_index')}, applied up to {answer.get('applied_index')}")
    own = {"node_id": answer.get("node_id"), "version": answer.get("version")}  # older nodes tell no other
    members = [(own if m.get("node_id") == own["node_id"] else {}) | m for m in answer.get("members", [])]
    rows = [_row(member, leader) for member in members]
    if not rows:
        this = f"{answer.get('node_id')}@{answer.get('endpoint_id')}@<host>:<QUIC port>"
        print("This node belongs to no cluster. Found one with `aspen cluster init`, or add it at a member:")
        print(f"  aspen cluster add-learner {this}")
        return
    if answer.get("outlook"):
        voters = sum(member.get("role") == "voter" for member in answer["members"])
        faults = sum(member.get("role") == "voter" for member in members if member.get("disk_fault"))
        unable = f", {faults} unable to write to disk" if faults else ""
        print(f"{answer['voters_heard']} of {voters} voters heard{unable}: {answer['outlook']}")
    if answer.get("replacement"):
        print(answer["replacement"]["says"])
    if answer.get("former_data"):
        print(f"node {own['node_id']} has joined anew; its earlier data are in {answer['former_data']}")
    columns = ("node", "role", "endpoint id", "addresses", "state", "name", "version")
    print_table(None, columns, rows, whole={"endpoint id"})


def _row(member: dict[str, Any], leader: int) -> tuple[str, ...]:
    node_id = member.get("node_id")
    addresses = ", ".join(member.get("addresses", ()))
    role = str(member.get("role", ""))
    if node_id == leader and role != "leader":
        role = f"{role}, leader"
    state = "heard" if member.get("heard", True) else "silent"
    if member.get("diverged") and state == "heard":
        state = "diverged"
    if member.get("disk_fault"):
        state = f"disk-{member['disk_fault']}"
    about = (member.get("name") or "–", member.get("version") or "–")
    return (str(node_id), role, str(member.get("endpoint_id", "")), addresses, state, *about)


Backup = Annotated[Path, argument("FILE", "A backup.")]


@app.command(example="aspen cluster backup aspen-2027-01-31.backup")
def backup(
    nodes: Nodes,
    file: Annotated[str, argument("FILE|-", "The new file; - is standard output.")],
) -> None:
    """Write everything that the node you ask has stored to a file. The node continues to serve.

    The backup shows the state at one moment. It is checked while it arrives, and gets its name when it is
    complete. It contains the cluster's secrets (TSIG keys, sealed certificates), so only its owner can read
    it.
    """
    from aspen.state.store.backup_format import Decoder

    async def action(client: NodeClient) -> Decoder:
        decoder = Decoder()
        with writing(file) if file == "-" else _written(file) as out, _pairs_shown("backed up") as step:
            async for part in client.backup():
                for _ in decoder.feed(part):
                    pass
                out.write(part)
                step(decoder)
            decoder.finish()
        return decoder

    decoder = nodes.talk(action)
    if file != "-":
        _show_backup(nodes, file, decoder)


@app.command()
def verify(output: Output, file: Backup) -> None:
    """Read a whole backup, and print its content or where it is damaged.

    Exits 1 if it is damaged.
    """
    from aspen.cluster import offline

    with open(file, "rb") as source, _pairs_shown("verified") as step:
        decoder = offline.verify(source, step)
    _show_backup(output, str(file), decoder)


@app.command(example="aspen cluster restore aspen.backup --data-dir /var/lib/aspen --node-id 1")
def restore(
    output: Output,
    file: Backup,
    data_dir: DataDir,
    node_id: Annotated[int, option(help="Id of the node that will start there.", min=1)],
    address: Annotated[
        list[str] | None, option("HOST:PORT", "QUIC address at which others will reach it. Repeatable.")
    ] = None,
) -> None:
    """Create the data directory of a new cluster with one node from a backup.

    The directory must not exist, or be empty except for a node's identity.key. The new cluster has its own
    id, so members of the old cluster can't join it by mistake. Start the node with its usual settings (with
    the same cluster secret, or its certificates can't be unsealed), then add the other nodes as learners.
    """
    from aspen.cli.ports import start_line
    from aspen.cluster import offline
    from aspen.config import parse_address
    from aspen.config.sources import variable_of
    from aspen.node.identity import IDENTITY_FILE

    addresses = tuple(parse_address("--address", text) for text in address or ())
    with open(file, "rb") as source, _pairs_shown("restored") as step:
        done = offline.restore(source, data_dir, node_id, data_dir / IDENTITY_FILE, addresses, step)
    made = {
        "data_dir": str(data_dir),
        "node_id": done.node_id,
        "endpoint_id": encode_key(done.endpoint_id),
        "cluster_id": done.cluster_id.hex(),
        "from_cluster_id": done.header.cluster_id.hex(),
        "index": done.header.index,
        "pairs": done.header.pairs_total,
        "start": start_line(node_id, data_dir, addresses),
    }
    hint = " (set ASPEN_CLUSTER_SECRET; only the old secret decrypts the keys of signed zones)"
    secret_settings = ("cluster_secret", "cluster_secret_file", "cookie", "cookie_file")
    if any(variable_of(setting) in os.environ for setting in secret_settings):
        hint = ""
    output.show(
        made,
        f"restored {done.header.pairs_total} pairs, the state of index {done.header.index}, into {data_dir}\n"
        f"cluster {made['cluster_id']}; its only voter is node {node_id} ({made['endpoint_id']})\n"
        f"start it{hint}:\n  {made['start']}",
    )


@app.command()
def recover(
    output: Output,
    data_dir: DataDir,
    accept_loss: Annotated[
        bool, option("--accept-loss", "Recover, and lose all writes that only the lost members have.")
    ] = False,
) -> None:
    """Make a stopped member a new cluster, after a majority was lost.

    Do this only if most voters are lost for good. If a majority still runs, or can be started again with its
    data, start it instead: nothing is lost. Stop all remaining members first. Without --accept-loss the
    command only prints what the node has. Recover the member whose log ends with the highest term and, among
    those, the highest index. Delete the data of the others and add them again as learners. Never start lost
    members with their old data: the new cluster refuses them, but together they may be a majority and answer
    clients beside it. The command refuses if the members that it can reach are a majority with this one.
    """
    import asyncio

    from aspen.cluster.offline import stopped_node
    from aspen.cluster.recovery_probe import require_lost_majority

    with stopped_node(data_dir) as node:
        told = _survivor(node.survivor)
        if not output.as_json:
            _print_survivor(node.survivor, told)
        if accept_loss:
            if told["voters"] == [told["node_id"]]:
                raise AspenError("this node is the only voter: start it, there is nothing to recover from")
            asyncio.run(require_lost_majority(data_dir, node.survivor.node_id, node.survivor.roster))
            told["new_cluster_id"] = node.recover().cluster_id.hex()
    if output.as_json:
        print_json({"recovered": accept_loss, **told})
    elif accept_loss:
        print(f"node {told['node_id']} is now cluster {told['new_cluster_id']}, alone. Start it, make a")
        print("backup, delete the data of all other members (identity.key too), and add them as learners.")
    else:
        print("Nothing was changed. A recovery loses the writes that only the lost members have. If you")
        print("accept this, add --accept-loss.")
    if not accept_loss:
        raise SystemExit(Exit.FAILED)


# --- what is printed ------------------------------------------------------------------------------


def _show_backup(output: Output, file: str, decoder: Decoder) -> None:
    header = decoder.header
    assert header is not None  # `finish` refuses a file without one
    members = [
        {"node_id": m.node_id, "endpoint_id": encode_key(m.endpoint_id), "voter": m.voter}
        for m in header.members
    ]
    document = {
        "file": file,
        "bytes": decoder.offset,
        "chunks": decoder.chunks,
        "pairs": decoder.pairs,
        "cluster_id": header.cluster_id.hex(),
        "node_id": header.node_id,
        "index": header.index,
        "term": header.term,
        "revision": header.revision,
        "created_at": _time(header.created_at_ms),
        "aspen_version": header.aspen_version,
        "members": members,
        "tables": header.pairs,
    }
    if output.as_json:
        print_json(document)
        return
    ids = ", ".join(str(member["node_id"]) for member in members)
    print(f"{file}: complete; {decoder.pairs} pairs in {decoder.chunks} chunks, {decoder.offset} bytes")
    print(f"cluster {document['cluster_id']} (members {ids}), stored by node {header.node_id}")
    position = f"index {header.index}, term {header.term}, revision {header.revision}"
    print(f"at {document['created_at']}: {position}; aspen {header.aspen_version}")
    print_table(None, ("table", "pairs"), [(name, str(n)) for name, n in header.pairs.items() if n])


def _survivor(survivor: Survivor) -> dict[str, Any]:
    return {
        "node_id": survivor.node_id,
        "cluster_id": survivor.roster.cluster_id.hex(),
        "voters": list(survivor.roster.conf_state.voters),
        "term": survivor.term,
        "last_index": survivor.last_index,
        "last_term": survivor.last_term,
        "commit_index": survivor.commit_index,
        "applied_index": survivor.applied_index,
        "newest_write": _time(survivor.newest_write_ms),
        "disk_written": _time(survivor.disk_written_ms),
    }


def _print_survivor(survivor: Survivor, told: dict[str, Any]) -> None:
    voters, committed = ", ".join(map(str, told["voters"])), survivor.commit_index
    others = [str(m.node_id) for m in survivor.roster.members if m.node_id != survivor.node_id]
    print(f"node {survivor.node_id} of cluster {told['cluster_id']}; voters are {voters}")
    print(f"its log ends at index {survivor.last_index}, term {survivor.last_term};")
    print(f"it knows that entries up to {committed} were committed: those after it are kept as well")
    print(f"newest write here: {told['newest_write']}; last written to disk: {told['disk_written']}")
    if others:
        print(f"a recovery removes: {', '.join(others)}")


def _time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="seconds") if ms else "never"


# --- files and progress -------------------------------------------------------------------------


@contextmanager
def _written(file: str) -> Iterator[IO[bytes]]:
    """A file that gets its name when the block ends without error, and is on disk then."""
    target = Path(file)
    if not target.name:
        raise InputError(f"{file!r} is not the name of a file")
    aside = target.with_name(target.name + ".part")
    descriptor = os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as out:
            yield out
            out.flush()
            os.fsync(out.fileno())
        os.replace(aside, target)
    except BaseException:
        aside.unlink(missing_ok=True)
        raise


@contextmanager
def _pairs_shown(what: str) -> Iterator[Callable[[Decoder], None]]:
    """Progress in pairs. The bar appears with the header, which tells how many there are."""
    advance: Advance | None = None
    before = 0

    def step(decoder: Decoder) -> None:
        nonlocal advance, before
        if decoder.header is not None:
            advance = advance or stack.enter_context(progress(f"pairs {what}:", decoder.header.pairs_total))
            advance(decoder.pairs - before, decoder.pairs)
            before = decoder.pairs

    with ExitStack() as stack:
        yield step


# --- states and profiles ------------------------------------------------------------------------


@app.command()
def check(
    nodes: Nodes,
    timeout: Annotated[
        float | None,
        option(
            "SECONDS",
            f"Wait this long for the members' answers. [{limits.CHECKPOINT_MS // 1000}]",
            min=0,
            max=limits.CONTROL_MAX_MS // 1000,
        ),
    ] = None,
) -> None:
    """Compare the states of all members, and print which ones differ.

    Each member computes a hash of its state at the same index of the log; writes continue meanwhile. The
    command waits only briefly for members that the node can't reach. Exits 1 if a member differs, 4 if none
    does but some don't answer.
    """
    timeout_ms = ms_of(timeout, limits.CHECKPOINT_MS)
    names = Members(nodes).names
    answer = nodes.talk(lambda client: _compared(client, timeout_ms, nodes, names))
    members = answer.get("members", [])
    if nodes.as_json:
        print_json(answer)
    else:
        print(f"state at index {answer.get('index')}:")
        rows = [_compared_row(member, names) for member in members]
        print_table(None, ("node", "state", "hash", "name"), rows, whole={"hash"})
    if any(member.get("state") == "differs" for member in members):
        raise SystemExit(Exit.FAILED)
    if not answer.get("alike"):
        raise SystemExit(Exit.UNAVAILABLE)


async def _compared(client: NodeClient, timeout_ms: int, output: Output, names: dict[int, str]) -> Json:
    """The node's last report. Until then, notes tell which members have answered."""
    import asyncio

    started, told = time.monotonic(), set[int]()
    request: dict[str, Any] = {}
    while True:
        asked = time.monotonic()
        look_ms = max(0, min(limits.CHECKPOINT_LOOK_MS, timeout_ms - round((asked - started) * 1000)))
        answer = await client.control("check", request, timeout_ms=look_ms)
        silent = [member for member in answer.get("members", ()) if member.get("state") == "silent"]
        waited_ms = round((time.monotonic() - started) * 1000)
        patience_ms = timeout_ms
        if not any(member.get("reached", True) for member in silent):
            patience_ms = min(timeout_ms, limits.CHECKPOINT_UNREACHED_MS)
        if not silent or waited_ms >= patience_ms:
            return answer
        for member in answer.get("members", ()):
            if member not in silent and member["node_id"] not in told:
                told.add(member["node_id"])
                output.note(with_names(f"node {member['node_id']} has hashed its state", names))
        waiting = ", ".join(
            f"node {m['node_id']}{'' if m.get('reached', True) else ', not reached'}" for m in silent
        )
        line = f"waiting for {waiting}: {waited_ms / 1000:.0f} of {patience_ms / 1000:g} s"
        output.note(with_names(line, names))
        request = {"index": answer["index"]}
        await asyncio.sleep(asked + look_ms / 1000 - time.monotonic())


def _compared_row(member: dict[str, Any], names: dict[int, str]) -> tuple[str, ...]:
    state = str(member.get("state"))
    if state == "silent" and not member.get("reached", True):
        state = "silent, not reached"
    return str(member["node_id"]), state, member.get("hash") or "–", names.get(member["node_id"]) or "–"


@app.command(example="aspen cluster profile --node 2 --seconds 10 --flame node.svg")
def profile(
    nodes: Nodes,
    seconds: Annotated[
        float, option(help="How long to measure.", min=0.1, max=limits.PROFILE_MS / 1000)
    ] = limits.PROFILE_DEFAULT_MS / 1000,
    node: Annotated[
        str | None, option("NODE", f"Profile this member, by {SPELLINGS}, instead of the node you ask.")
    ] = None,
    top: Annotated[int, option(help="Functions to show.", min=1)] = 15,
    flame: Annotated[
        Path | None,
        option(
            "FILE",
            "Write the stacks to this file: a flame graph if its name ends with .svg, else one "
            "stack per line with its number of samples.",
        ),
    ] = None,
) -> None:
    """Show which functions a running node spends its time in.

    The node samples the stacks of its threads. Shares are of the time in which a thread was active, including
    waits for the disk. UDP workers are separate processes: only their processor time is shown. Sampling takes
    a few percent of the node's time. You can ask any member for the profile of any other.
    """
    node_id = None if node is None else Members(nodes).node_id(node)
    told = nodes.ask(lambda client: client.profile(seconds, node_id))
    title = f"{told['samples']} samples in {told['seconds']:g} s"
    if flame is not None and flame.suffix == ".svg":
        from aspen.cli.cluster.flame import flame_graph

        flame.write_text(flame_graph(told["stacks"], title), "utf-8")
    elif flame is not None:
        flame.write_text("".join(f"{stack} {count}\n" for stack, count in told["stacks"].items()), "utf-8")
    nodes.show(told, lambda: _print_profile(told, title, top))


def _print_profile(told: dict[str, Any], title: str, top: int) -> None:
    def share(count: int) -> str:
        return f"{100 * count / max(1, told['samples']):.1f} %"

    cpu = (f"{name} {100 * s / max(0.001, told['seconds']):.0f} %" for name, s in told["cpu"].items())
    print(f"{title}; of a core: {', '.join(cpu)}")
    print_table(None, ("part", "share"), [(part, share(count)) for part, count in told["parts"].items()])
    rows = [(share(f["own"]), share(f["total"]), f["name"], f["place"]) for f in told["functions"][:top]]
    print_table(None, ("own", "with callees", "function", "place"), rows)
