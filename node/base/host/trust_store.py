"""Finds the system's certificate authorities for a Python whose OpenSSL has no default ones, as in the bundle."""

from __future__ import annotations

import os
import ssl

SYSTEM_FILES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu
    "/etc/pki/tls/certs/ca-bundle.crt",  # RHEL, Amazon Linux
    "/etc/ssl/ca-bundle.pem",  # SUSE
)


def fallback_authorities() -> str | None:
    """Return a file of authorities, or None if OpenSSL has its own. A minimal image has none, so certifi is last."""
    defaults = ssl.get_default_verify_paths()
    if defaults.cafile or defaults.capath:
        return None
    import certifi

    return next(filter(os.path.isfile, SYSTEM_FILES), None) or certifi.where()
