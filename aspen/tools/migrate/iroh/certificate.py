"""Finds the certificate that iroh-dns-server presents, and copies it to where a node can read it."""

from __future__ import annotations

import hashlib
import os
import re
import stat
import time
from base64 import urlsafe_b64encode
from pathlib import Path
from typing import NamedTuple

from aspen.base.files import replace_file
from aspen.config import HttpsConfig
from aspen.errors import CertificateError, InputError
from aspen.tools.migrate.iroh.config import IrohServer
from aspen.transport.tls.certificates import Bundle, FileSource


class CertificateFiles(NamedTuple):
    chain: Path
    key: Path


def find_certificate(server: IrohServer) -> CertificateFiles | None:
    """Return where the server keeps its certificate. It doesn't store a self-signed one."""
    https = server.config.https
    if https is None or https.cert_mode == "self_signed":
        return None
    cache = server.data_dir / "cert_cache"
    if https.cert_mode == "manual":
        stem = re.sub(r"[^a-zA-Z0-9.-]", "", https.domains[0])
        return CertificateFiles(cache / f"{stem}.crt", cache / f"{stem}.key")
    # tokio-rustls-acme keeps the key and the chain in one file, which is named after the domains and the CA.
    authority = HttpsConfig(letsencrypt_prod=https.letsencrypt_prod).directory_url
    digest = hashlib.sha256("\0".join([*https.domains, authority]).encode()).digest()
    file = cache / f"cached_cert_{urlsafe_b64encode(digest).decode().rstrip('=')}"
    return CertificateFiles(file, file)


def read_certificate(files: CertificateFiles) -> Bundle:
    """Raises `CertificateError` if the certificate is missing, damaged or expired."""
    now_s = time.time()
    bundle = FileSource(*files).load(now_s)
    assert bundle is not None  # Only a reload returns None.
    if bundle.not_after_s <= now_s:
        raise CertificateError(f"{files.chain} has expired")
    return bundle


def copy_certificate(bundle: Bundle, directory: Path) -> CertificateFiles:
    """Write files that only the current user can read. Raises `InputError` or `OSError`."""
    if not directory.is_dir():
        raise InputError(f"--cert-dir: {directory} is not a directory")
    directory = directory.absolute()
    files = CertificateFiles(directory / "iroh-dns-server.crt", directory / "iroh-dns-server.key")
    replace_file(files.chain, bundle.chain_pem)
    replace_file(files.key, bundle.key_pem)
    return files


def share_with_service(files: CertificateFiles) -> bool:
    """Let the directory's owner and group read the copies. Return False if the key stays private.

    This is only for a directory that is set up for secrets, like `/etc/aspen`: its group can read it but not
    write to it, and others have no access. The group of any other directory may include strangers.
    """
    directory = files.key.parent.stat()
    if directory.st_mode & (stat.S_IRWXG | stat.S_IRWXO) != stat.S_IRGRP | stat.S_IXGRP:
        return False
    for file in files:
        descriptor = os.open(file, os.O_RDONLY | os.O_NOFOLLOW)
        try:
            os.fchown(descriptor, directory.st_uid, directory.st_gid)
            os.fchmod(descriptor, 0o640)
        except PermissionError:  # The user is neither root nor in that group.
            return False
        finally:
            os.close(descriptor)
    return True
