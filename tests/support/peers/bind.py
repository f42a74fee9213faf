"""Launches BIND."""

from tests.support.peers.daemon import Peer


class BindPeer(Peer):
    """The test's settings are further statements. Zone files are relative to `folder`."""

    command = "named -g -n 1 -c {}"
    config_name = "named.conf"
    ready_text = " running\n"
    recursion = "no"
    options = ""
    """Additions to the `options` block, of which BIND allows only one."""

    def common_settings(self) -> str:
        return f"""
options {{
  directory "{self.folder}";
  listen-on port {self.port} {{ {self.ip_address}; }};
  listen-on-v6 {{ none; }};
  pid-file none;
  session-keyfile none;
  recursion {self.recursion};
  dnssec-validation no;
  notify-delay 0;
  {self.options}
}};
controls {{ }};
"""
