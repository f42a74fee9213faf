"""Follows the guide that replaces iroh-dns-server, on a machine without systemd."""

from tests.support.lab.machines import Machine, Running
from tests.support.real_node import COOKIE


class Operator:
    """Runs the guide's commands, and stands in for `systemctl`. `environment` is that of Aspen's unit."""

    def __init__(self, machine: Machine, old_server: Running, **environment: str) -> None:
        self._machine = machine
        self._old_server = old_server
        self._environment = environment | {"ASPEN_CLUSTER_SECRET": COOKIE}
        self.node: Running | None = None

    def follow(self, block: str) -> str:
        """Run a code block, and return its output."""
        output = ""
        for line in block.splitlines():
            match line:
                case "systemctl enable --now aspen.service" | "systemctl start aspen.service":
                    command = "exec aspen node run --config /etc/aspen/aspen.toml --data-dir /var/lib/aspen"
                    self.node = self._machine.start(command, "node_started", **self._environment)
                case "systemctl stop aspen.service":
                    self.node.stop()
                case "systemctl disable --now iroh-dns-server.service":
                    self._old_server.stop()
                case _:
                    assert "systemctl" not in line, "this would reach the host's systemd"
                    output += self._machine.run(line)
        return output
