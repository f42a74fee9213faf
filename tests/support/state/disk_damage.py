"""Damages files as a bad disk would, and opens a damaged store as a starting node does."""

import os
from contextlib import closing

from aspen.cluster.store_check import open_checked, salvage_after_failure
from aspen.state.store.environment import current_folder

BLOCK = 4_096


def data_file(data_dir):
    return data_dir / current_folder(data_dir) / "data.mdb"


def overwrite(path, offset, data):
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), data, offset)


def flip_bit(path, offset, bit=0):
    with open(path, "rb") as file:
        (byte,) = os.pread(file.fileno(), 1, offset)
    overwrite(path, offset, bytes([byte ^ 1 << bit]))


def zero_block(path, offset):
    overwrite(path, offset - offset % BLOCK, bytes(BLOCK))


def truncate(path, offset):
    os.truncate(path, offset - offset % BLOCK)


def damage_at(data_dir, text, damage=flip_bit):
    """Damage the last byte of `text` in the store, in its live page and in all dead copies."""
    path = data_file(data_dir)
    data = path.read_bytes()
    offset = data.index(text)
    while offset >= 0:
        damage(path, offset + len(text) - 1)
        offset = data.find(text, offset + 1)


def at_startup(data_dir):
    return closing(open_checked(data_dir))


def restarts_after_failure(data_dir, failure=None, uptime_s=1.0):
    return salvage_after_failure(data_dir, failure or ValueError("a row can't be decoded"), uptime_s)
