"""A Python whose OpenSSL knows no authorities, such as the bundle's, still verifies buckets."""

import socket
import ssl
import subprocess
from pathlib import Path

import pytest

from node.base.host import trust_store
from tests.support.servers.tls import serving

pytestmark = pytest.mark.system


@pytest.mark.main
@pytest.mark.parametrize("system_files", [trust_store.SYSTEM_FILES, ()])
def test_there_are_authorities_without_default_paths(monkeypatch: pytest.MonkeyPatch, system_files: tuple[str]) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", "/dev/null/none")
    monkeypatch.setenv("SSL_CERT_DIR", "/dev/null/none")
    monkeypatch.setattr(trust_store, "SYSTEM_FILES", system_files)
    assert ssl.create_default_context(cafile=trust_store.fallback_authorities()).get_ca_certs()


@pytest.mark.main
def test_a_home_made_authority_is_trusted_only_for_the_names_that_it_has_signed(tmp_path: Path) -> None:
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout -"
    authority = tmp_path / "authority.pem"
    authority.write_bytes(subprocess.check_output(f"{request} -subj /CN=authority".split()))
    signed = f"-CA {authority} -addext subjectAltName=DNS:store -addext basicConstraints=CA:FALSE"
    certificate = tmp_path / "store.pem"
    certificate.write_bytes(subprocess.check_output(f"{request} -subj /CN=store {signed}".split()))

    def greeting(context: ssl.SSLContext, name: str) -> bytes:
        with (
            socket.create_connection(("127.0.0.1", port)) as plain,
            context.wrap_socket(plain, server_hostname=name) as connection,
        ):
            return connection.recv(5)

    with serving(lambda client: client.sendall(b"hello"), certificate) as port:
        assert greeting(trust_store.client_context(str(authority)), "store") == b"hello"
        with pytest.raises(ssl.SSLCertVerificationError):
            greeting(trust_store.client_context(str(authority)), "other")
        with pytest.raises(ssl.SSLCertVerificationError):
            greeting(trust_store.client_context(), "store")
