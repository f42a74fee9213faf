"""Launches nginx as a single process."""

from tests.support.peers.daemon import Peer


class NginxPeer(Peer):
    """The test's settings are the contents of the `http` block, including its `listen` directives.

    Requests are logged to `access.log` in `folder`.
    """

    command = "nginx -e stderr -c {}"
    config_name = "nginx.conf"
    ready_text = "getrlimit"  # logged once the listening sockets are open

    def common_settings(self) -> str:
        return f"""
daemon off;
master_process off;
user root;
pid {self.folder}/nginx.pid;
error_log stderr notice;
events {{}}
"""

    def settings(self) -> str:
        modules = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
        paths = "".join(f"{module}_temp_path {self.folder}/{module};\n" for module in modules)
        return f"http {{\naccess_log {self.folder}/access.log;\n{paths}{super().settings()}\n}}"

    def requests(self) -> list[str]:
        """Return the lines of the access log."""
        return (self.folder / "access.log").read_text().splitlines()
