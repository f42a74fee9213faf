"""Tests durability by shutting down a node's file system without flushing it, as in a power cut."""

import base64
import fcntl
import os
import secrets
import struct
import subprocess
from functools import partial

import pytest

from tests.support.e2e.cluster import running
from tests.support.e2e.forked import with_limits
from tests.support.e2e.load import in_background, publish
from tests.support.e2e.renewing import SMALL_JOURNAL, Renewer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = struct.pack("I", 2)


def tool(*command, check=True):
    return subprocess.run(command, check=check, capture_output=True, timeout=60).returncode == 0


class Disk:
    """An ext4 file system in a file."""

    def __init__(self, folder):
        self.path = folder / "disk"
        self._image = folder / "image"
        self.path.mkdir()
        tool("mkfs.ext4", "-q", self._image, "512M")
        self.mount()

    def mount(self):
        """Mount a copy of the image, as another mount namespace may still hold the shut-down file system."""
        copy = self._image.with_suffix(".copy")
        tool("cp", "--sparse=always", self._image, copy)
        tool("mount", "-o", "loop", copy.replace(self._image), self.path)

    def cut_power(self):
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH)
        finally:
            os.close(descriptor)

    def unmount(self):
        wait_until(lambda: tool("umount", self.path, check=False), "nothing uses the disk")


@pytest.fixture
def disk(tmp_path):
    try:
        disk = Disk(tmp_path)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"no file system can be mounted: {error}")
    yield disk
    disk.unmount()


def test_acknowledged_packets_survive_a_power_cut(disk):
    acknowledged = []
    with running(disk.path, 1) as (node,):
        for target in (50, 250, 600):
            with in_background(*[partial(publish, node, acknowledged)] * 8):
                wait_until(lambda target=target: len(acknowledged) >= target, "packets are stored", 60)
                disk.cut_power()
                node.kill()
            disk.unmount()
            disk.mount()
            node.start()
            node.wait_ready()
            assert all(map(node.stored, acknowledged))
            assert node.resolves(acknowledged[-1])


def test_acknowledged_keys_survive_a_power_cut(disk):
    """The writers are concurrent, so that their writes can share a log entry."""
    revisions = {}

    def put():
        key = secrets.token_hex(8)
        answer = node.request("PUT", f"/v1/kv/{key}", key.encode())
        if answer.status == 200:
            revisions[key] = answer.json["revision"]

    with running(disk.path, 1) as (node,):
        for target in (50, 250, 600):
            with in_background(*[put] * 16):
                wait_until(lambda target=target: len(revisions) >= target, "keys are stored", 60)
                disk.cut_power()
                node.kill()
            disk.unmount()
            disk.mount()
            node.start()
            node.wait_ready()
            for key, revision in revisions.items():
                entry = node.request("GET", f"/v1/kv/{key}").json
                assert (base64.b64decode(entry["value"]).decode(), entry["mod_revision"]) == (key, revision)
    assert len(set(revisions.values())) == len(revisions)


def test_renewals_survive_a_power_cut(disk):
    """The store is synced often, so that power cuts hit it in the middle of journal merges."""
    with running(disk.path, 1, enter=with_limits(**SMALL_JOURNAL, STORE_SYNC_MS=20)) as (node,):
        renewer = Renewer(node)
        for renewals in (30, 70, 110):
            with renewer.running():
                renewer.wait_for(renewals)
                disk.cut_power()
                node.kill()
            disk.unmount()
            disk.mount()
            node.start()
            node.wait_ready()
            renewer.check(node)
