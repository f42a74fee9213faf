"""Runs the services guide's recipe with real nginx, which is both the proxy and the two instances."""

import os
import shutil
import subprocess
import sys
from configparser import ConfigParser
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import environment_without_aspen, running
from tests.support.e2e.ports import free_ports_in_a_row
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, needs("nginx", "jq", "curl")]

NGINX_CONF = """
daemon off;
pid {folder}/pid;
error_log {folder}/log notice;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    include {folder}/conf.d/*.conf;
    server {{ listen 127.0.0.1:{instances}; return 200 "one\\n"; }}
    server {{ listen [::1]:{instances}; return 200 "two\\n"; }}
    server {{ listen 127.0.0.1:{proxy}; location / {{ proxy_pass http://web; }} }}
}}
"""


def test_nginx_follows_a_service(request, tmp_path):
    install, unit_text = (
        block.replace("/etc/nginx", str(tmp_path)) for block in blocks_for(request)["how-to/services.md"]
    )
    unit = ConfigParser(interpolation=None)
    unit.read_string(unit_text)
    proxy = free_ports_in_a_row(2)
    (tmp_path / "nginx.conf").write_text(NGINX_CONF.format(folder=tmp_path, proxy=proxy, instances=proxy + 1))
    (tmp_path / "conf.d").mkdir()
    wrapper = tmp_path / "nginx"
    wrapper.write_text(
        f'#!/bin/sh\nexec {shutil.which("nginx")} -p {tmp_path} -c nginx.conf -e stderr "$@"\n'
    )
    wrapper.chmod(0o755)
    upstream = tmp_path / "conf.d/upstream-web.conf"

    def answers() -> set[str]:
        """Return the instances that serve a few requests, and the status of those that fail."""
        urls = [f"http://127.0.0.1:{proxy}/"] * 4
        command = ["curl", "-sf", "--noproxy", "*", "-w", "%{http_code}\n", *urls]
        return set(subprocess.run(command, capture_output=True, text=True).stdout.split()) - {"200"}

    def follows(event: str, *expected: str) -> None:
        wait_until(lambda: answers() == set(expected), f"nginx follows {event}", 60, 0.05)

    with running(tmp_path / "cluster", 3) as cluster, ExitStack() as stack:
        leader = cluster.leader()
        addrs = ",".join(node.addr for node in (leader, *cluster.followers()))
        path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        options = {"env": environment_without_aspen() | {"ASPEN_ADDR": addrs, "PATH": path}, "cwd": tmp_path}

        def start(line: str) -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen(["sh", "-c", f"exec {line}"], **options))
            stack.callback(process.terminate)
            return process

        def register(name: str, address: str) -> subprocess.Popen[bytes]:
            check = f"--ttl 6s --check 'test ! -e {name}-fails'"
            return start(
                f"aspen service register web --id {name} --address {address} --port {proxy + 1} {check}"
            )

        subprocess.run(["sh", "-ec", install], check=True, **options)
        start(unit["Service"]["ExecStart"])
        wait_until(lambda: upstream.exists() and "down" in upstream.read_text(), "the first upstream", 60)
        start("nginx")
        follows("a service that has never existed", "502")

        instances = [register("one", "127.0.0.1"), register("two", "::1")]
        follows("the registrations", "one", "two")
        (tmp_path / "one-fails").touch()
        follows("a failing check", "two")
        aspen("service", "drain", "web", "two", "--addr", addrs)
        follows("a drain", "502")
        (tmp_path / "one-fails").unlink()
        follows("a passing check", "one")

        written = upstream.stat().st_ino
        subprocess.run([tmp_path / "update-upstream"], check=True, **options)
        assert upstream.stat().st_ino == written
        # An outage must not look like a service without instances.
        unreachable = f"ASPEN_ADDR=http://127.0.0.1:{free_ports_in_a_row(1)} ./update-upstream"
        assert subprocess.run(["sh", "-c", unreachable], **options).returncode != 0
        assert answers() == {"one"}

        leader.kill()
        aspen("service", "undrain", "web", "two", "--addr", addrs)
        follows("a change after the leader's death", "one", "two")
        for instance in instances:
            instance.terminate()
        follows("the end of all instances", "502")
