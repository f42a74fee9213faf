"""Launches NSD."""

from tests.support.peers.daemon import Peer


class NsdPeer(Peer):
    """The test's settings are further clauses. Zone files are relative to `folder`."""

    command = "nsd -d -c {}"
    config_name = "nsd.conf"
    ready_text = "nsd started"

    def common_settings(self) -> str:
        return f"""
server:
  ip-address: {self.ip_address}@{self.port}
  username: ""
  chroot: ""
  database: ""
  pidfile: ""
  zonesdir: "{self.folder}"
  zonelistfile: "{self.folder}/zone.list"
  xfrdfile: ""
  xfrdir: "{self.folder}"
  xfrd-reload-timeout: 0
  server-count: 1
  rrl-ratelimit: 0
  verbosity: 2
remote-control:
  control-enable: no
"""
