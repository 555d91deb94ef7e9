"""Finds the system's certificate authorities for a Python whose OpenSSL has no default ones, as in the bundle."""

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


def client_context(cafile: str | None = None, capath: str | None = None) -> ssl.SSLContext:
    """Return a context for a user's server, which verifies its chain and its name. Raises OSError.

    Like curl, it accepts an authority from a plain `openssl req -x509`, which lacks extensions that RFC 5280 requires.
    """
    context = ssl.create_default_context(cafile=cafile, capath=capath)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
