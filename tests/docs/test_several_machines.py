"""Runs the manual's code blocks that need several machines, unmodified.

Each simulated machine has the ports, addresses and directories that the pages use. The tests do what a page
leaves to the reader, such as filling in a `<ticket>` or starting the other nodes.
"""

import json
import shlex

import pytest

from tests.support.cli.documented import blocks_for, fill_placeholders
from tests.support.lab.machines import Machine, on_one_lan
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.root]

CLUSTER_SECRET = "of these machines alone, which nobody guesses"
NO_WORKERS = {"ASPEN_DNS_SERVER_WORKERS": "0"}
STARTED = "node_started"
PERCENT = r"\%"


def voters(at: Machine) -> list[int]:
    """Return the voters that the node knows of, or an empty list if it is not a member yet."""
    told = json.loads(at.run("aspen cluster status --json || true") or "{}")
    return [member["node_id"] for member in told.get("members", ()) if member["role"] == "voter"]


def test_node_without_systemd_is_checked_and_backed_up(request, tmp_path):
    pages = blocks_for(request)
    (administer,), (nightly,) = pages["how-to/install.md"], pages["reference/cluster.md"]
    with on_one_lan(tmp_path, 1, **NO_WORKERS) as (server,):
        server.run("mount -t tmpfs tmpfs /run")  # This hides the real machine's systemd.
        printed = server.run("aspen setup --origin aspen.example.com --json")
        supervised = server.start(f"exec {json.loads(printed)['run_command']}", STARTED)
        assert int(server.run("cat /var/lib/aspen/node.pid")) == supervised.process.pid
        server.run("aspen setup")
        assert "0 problems" in server.run(f"exec 2>&1\n{administer}")

        # Run the line as cron(8) would: five time fields, then a shell command with escaped percent signs.
        *times, command = nightly.rstrip("\n").split(maxsplit=5)
        assert times == ["0", "3", "*", "*", "*"]
        server.run('mkdir -p .local/bin && ln -s "$(command -v aspen)" .local/bin')  # as pipx does
        server.run(f"env -i HOME=$PWD PATH=/usr/bin:/bin sh -c {shlex.quote(command.replace(PERCENT, '%'))}")
        server.run("aspen cluster verify /var/backups/aspen-[1-7].backup")


def test_cluster_lifecycle(request, tmp_path):
    with on_one_lan(tmp_path, 4, **NO_WORKERS) as machines:
        run_lifecycle(blocks_for(request), *machines)


def run_lifecycle(
    pages: dict[str, list[str]], one: Machine, two: Machine, three: Machine, four: Machine
) -> None:
    """Bootstrap, grow and shrink a cluster, rotate a key, back up, recover and restore."""
    keygen, node_run, grow, restore = pages["reference/cluster.md"]
    (shrink,) = pages["how-to/membership.md"]
    (rotate,) = pages["how-to/rotate-secrets.md"]
    preview, recover = pages["how-to/backup.md"]

    ids = [each.run(keygen).strip() for each in (one, two, three)]
    nodes = [
        one.start(fill_placeholders(node_run, endpoint_id=ids[1:]), STARTED, ASPEN_COOKIE=CLUSTER_SECRET)
    ]
    told = [f"--peers {i}@{key}@192.0.2.{i}:7300" for i, key in enumerate(ids, start=1)]
    for i, each in ((2, two), (3, three)):
        others = " ".join(told[: i - 1] + told[i:])
        script = f"aspen node run --node-id {i} --data-dir /var/lib/aspen --host 192.0.2.{i} {others}"
        nodes.append(each.start(script, STARTED, ASPEN_COOKIE=CLUSTER_SECRET))
    one.run("aspen kv put kept 'what matters'")
    assert voters(one) == [1, 2, 3]

    ticket, join, check = grow.splitlines()
    join = fill_placeholders(join, ticket=one.run(ticket).strip())
    newcomer = four.start(join, "promoted: node 4 is one of 4 voters")
    assert one.run(check).count("in sync") == 4
    one.run(shrink)
    newcomer.wait_for_output("removed")
    assert voters(one) == [1, 2, 3]
    assert len(json.loads(one.run("aspen cluster status --json"))["members"]) == 3

    assert f"was {ids[1]}" in two.run(rotate)

    one.run("aspen cluster backup aspen.backup")

    # Two of the three nodes are lost permanently.
    one.run("aspen kv put newer 'than the backup'")
    for node in nodes[1:]:
        node.kill()
    nodes[0].stop()
    assert "Nothing was changed" in one.run(preview, code=1)
    one.run(recover)
    again = "aspen node run --node-id 1 --data-dir /var/lib/aspen --host 192.0.2.1"
    alone = one.start(again, STARTED, ASPEN_COOKIE=CLUSTER_SECRET)
    assert voters(one) == [1]
    assert one.run("aspen kv get newer") == "than the backup\n"

    # Restore into an empty directory, then run the doctor from another machine with a token.
    alone.stop()
    one.run("rm -rf /var/lib/aspen")
    there = {"ASPEN_HTTP_ADDR": "192.0.2.1:8080", "ASPEN_ADMIN_TOKEN": "known-elsewhere"}
    one.start(restore, STARTED, ASPEN_COOKIE=CLUSTER_SECRET, **there)
    token = there["ASPEN_ADMIN_TOKEN"]
    elsewhere = f"--addr http://192.0.2.1:8080 --token {token}"
    assert two.run(f"aspen kv get kept {elsewhere}") == "what matters\n"
    two.run(f"aspen kv get newer {elsewhere}", code=3)
    two.write("/etc/aspen/aspen.toml", f'node_id = 2\nhost = "192.0.2.2"\ncookie = "{CLUSTER_SECRET}"\n')
    doctor = f"exec 2>&1; aspen doctor /etc/aspen/aspen.toml && aspen doctor {elsewhere}"
    here, healthy = two.run(doctor).split("0 problems")[:2]
    assert "UDP 192.0.2.2:7300 is free" in here
    assert ") answers, version" in healthy


def test_five_machines_bootstrap_a_cluster(request, tmp_path):
    (together,) = blocks_for(request)["reference/cluster.md"]
    with on_one_lan(tmp_path, 5, **NO_WORKERS) as machines:
        script = fill_placeholders(together, your_secret=shlex.quote(CLUSTER_SECRET))
        for each in machines:
            each.start(script, " of 5 nodes")
        wait_until(lambda: len(voters(machines[0])) == 5, "the five nodes form a cluster", 60, 0.2)
