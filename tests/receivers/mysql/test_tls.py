"""A URL with ssl_ca verifies the server's certificate and host name, unless it says otherwise."""

from pathlib import Path

import pytest
import trustme

from zkfence_receivers import MySQLReceiver, StoreFailed
from zkfence_receivers.testing import LocalMariaDB


@pytest.mark.slow
def test_certificate_must_be_from_the_ca_and_for_the_host(tmp_path):
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ours")
    trustme.CA().cert_pem.write_to_path(tmp_path / "other")
    with ca.issue_cert("localhost").private_key_and_cert_chain_pem.tempfile() as pem:
        Path(pem).chmod(0o644)  # the server runs as a different user
        with LocalMariaDB(config={"ssl_cert": pem, "ssl_key": pem}) as server:

            def connect(host, options):
                url = server.url.partition("?")[0].replace("127.0.0.1", host)
                with MySQLReceiver(f"{url}?ssl_ca={tmp_path}/{options}") as store:
                    store.migrate()
                    store.check()

            connect("localhost", "ours")
            connect("127.0.0.1", "ours&ssl_verify_identity=false")
            connect("127.0.0.1", "other&ssl_verify_cert=false")
            for host, options in ("localhost", "other"), ("127.0.0.1", "ours"), ("127.0.0.1", "ours&ssl_verify_cert=1"):
                with pytest.raises(StoreFailed, match=r"certificate was rejected.*ssl_verify_identity=false"):
                    connect(host, options)


@pytest.mark.slow
def test_server_without_tls_is_rejected(tmp_path):
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca")
    # Each server ignores the other's option. MySQL offers TLS whenever it has certificates.
    with LocalMariaDB(config={"loose_ssl": "OFF", "loose_auto_generate_certs": "OFF"}) as server:
        for options in ("", "&ssl_verify_cert=false"):
            store = MySQLReceiver(f"{server.url.partition('?')[0]}?ssl_ca={tmp_path}/ca{options}")
            with store, pytest.raises(StoreFailed, match="SSL is required"):
                store.migrate()
