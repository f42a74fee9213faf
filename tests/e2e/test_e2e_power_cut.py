"""A node on a disk whose power is cut: a file system that goes down without writing what it has in memory."""

import fcntl
import itertools
import os
import struct
import subprocess
import threading
from http.client import HTTPException
from pathlib import Path

import pytest
from clients import Published, sign
from cluster import Cluster, NodeProcess, started
from processes import wait_until

EXT4_IOC_SHUTDOWN = 0x8004587D
WITHOUT_FLUSH = struct.pack("I", 2)


def tool(*command: str) -> None:
    """Raises `OSError` or `CalledProcessError`."""
    subprocess.run(command, check=True, capture_output=True, timeout=60)


class Disk:
    """An ext4 file system in a file."""

    def __init__(self, folder: Path) -> None:
        """Raises as `tool`."""
        self.path, self._image = folder / "disk", folder / "image"
        self._numbers = itertools.count(1)
        self.path.mkdir()
        with open(self._image, "wb") as file:
            file.truncate(512 * 1024**2)
        tool("mkfs.ext4", "-q", str(self._image))
        self.mount()

    def mount(self) -> None:
        """A copy: a mount namespace that was made meanwhile keeps the file system that was shut down."""
        before, self._image = self._image, self._image.with_suffix(f".{next(self._numbers)}")
        tool("cp", "--sparse=always", str(before), str(self._image))
        before.unlink()
        tool("mount", "-o", "loop", str(self._image), str(self.path))

    def cut_power(self) -> None:
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, WITHOUT_FLUSH)
        finally:
            os.close(descriptor)

    def unmount(self) -> None:
        def done() -> bool:
            return (
                subprocess.run(["umount", str(self.path)], capture_output=True, check=False).returncode == 0
            )

        wait_until(done, "nothing uses the disk", 30)


@pytest.fixture
def disk(tmp_path):
    try:
        disk = Disk(tmp_path)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"no file system can be mounted: {error}")
    yield disk
    disk.unmount()


def publish(node: NodeProcess, acknowledged: list[Published], ended: threading.Event) -> None:
    while not ended.is_set():
        packet = sign(f"number={len(acknowledged)}")
        try:
            if node.put(packet).status == 204:
                acknowledged.append(packet)
        except (OSError, HTTPException):
            return


def test_what_was_acknowledged_is_there_after_a_power_cut(disk):
    cluster = Cluster(disk.path, 1)
    (node,) = cluster
    acknowledged: list[Published] = []
    with started(cluster):
        for wanted in (50, 400, 1_000):
            ended = threading.Event()
            threads = [threading.Thread(target=publish, args=(node, acknowledged, ended)) for _ in range(8)]
            for thread in threads:
                thread.start()
            wait_until(lambda wanted=wanted: len(acknowledged) >= wanted, f"{wanted} packets are stored", 60)  # type: ignore[misc]
            disk.cut_power()
            ended.set()
            node.kill()
            for thread in threads:
                thread.join()
            disk.unmount()
            disk.mount()
            node.start()
            node.wait_ready(60)
            assert [packet for packet in acknowledged if not node.stored(packet)] == []
            assert node.resolves(acknowledged[-1])
