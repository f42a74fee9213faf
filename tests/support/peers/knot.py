"""Launches Knot DNS."""

from tests.support.peers.daemon import Peer


class KnotPeer(Peer):
    """The test's settings are further sections. Zone files are relative to `folder`.

    Knot loads zones in the background, and refuses queries for them until then.
    """

    command = "knotd -c {}"
    config_name = "knot.conf"
    ready_text = "server started"

    def common_settings(self) -> str:
        return f"""
server:
  listen: {self.ip_address}@{self.port}
  rundir: "{self.folder}"
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
log:
  - target: stderr
    any: info
database:
  storage: "{self.folder}"
template:
  - id: default
    storage: "{self.folder}"
"""
