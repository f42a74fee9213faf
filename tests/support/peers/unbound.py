"""Launches Unbound."""

from tests.support.e2e import ports
from tests.support.peers.daemon import Peer


class UnboundPeer(Peer):
    """The test's settings continue the `server` clause and may add others. Paths are relative to `folder`."""

    command = "unbound -d -c {}"
    config_name = "unbound.conf"
    ready_text = "start of service"

    def common_settings(self) -> str:
        return f"""
server:
  interface: {self.ip_address}@{self.port}
  outgoing-port-avoid: {ports.FIRST}-{ports.END - 1}
  username: ""
  chroot: ""
  pidfile: ""
  directory: "{self.folder}"
  use-syslog: no
  do-ip6: no
  val-log-level: 2
"""
