"""A rediss:// store URL checks the name in the server's certificate."""

import asyncio
import itertools

import pytest
import trustme

from tests.tools.sentinel import Sentinel
from tests.tools.waiting import eventually
from zkfence_receivers import StoreFailed, aio, open_receiver
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalRedis
from zkfence_receivers.testing._server import free_ports


def write(url, token):
    with open_receiver(url) as store:
        store.claim("r", Grant(token)).write(b"data")


def write_async(url, token):
    async def main():
        async with aio.open_receiver(url) as store:
            await (await store.claim("r", Grant(token))).write(b"data")

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("is_cluster", [False, True])
@pytest.mark.parametrize("name", ["127.0.0.1", "other.example"])
def test_certificate_must_be_for_the_servers_name(tmp_path, name, is_cluster):
    def job(write, options=""):
        write(f"rediss://127.0.0.1:{port}?ssl_ca_certs={ca}&cluster={is_cluster}{options}", next(tokens))

    tokens = itertools.count(1)
    authority, ca, pem = trustme.CA(), tmp_path / "ca.pem", tmp_path / "server.pem"
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(pem)
    port, bus = free_ports(2)
    config = {"tls-port": port, "tls-cert-file": pem, "tls-key-file": pem, "tls-ca-cert-file": ca}
    if is_cluster:
        config |= {"cluster-enabled": "yes", "cluster-port": bus, "tls-cluster": "yes"}
        config |= {"cluster-announce-ip": "127.0.0.1"}
    with LocalRedis(config=config | {"tls-auth-clients": "no"}) as server, server.client() as client:
        if is_cluster:
            client.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16383)
            eventually(lambda: client.cluster("INFO")["cluster_state"] == "ok", "the cluster has formed")
        for each in (write, write_async):
            if name == "127.0.0.1":
                job(each)
            else:
                with pytest.raises(StoreFailed, match="certificate"):
                    job(each)
                assert client.dbsize() == 0
        for each in (write, write_async):
            job(each, "&ssl_check_hostname=false")
            job(each, "&ssl_cert_reqs=none")


@pytest.mark.slow
@pytest.mark.parametrize("misnamed", [None, "master", "sentinel"])
def test_certificates_of_sentinel_and_master_must_be_for_their_names(tmp_path, misnamed):
    def tls(server, port):
        pem = tmp_path / f"{server}.pem"
        name = "other.example" if server == misnamed else "127.0.0.1"
        authority.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(pem)
        files = {"tls-cert-file": pem, "tls-key-file": pem, "tls-ca-cert-file": ca}
        return {"tls-port": port, "tls-auth-clients": "no", "tls-replication": "yes", **files}

    tokens = itertools.count(1)
    authority, ca = trustme.CA(), tmp_path / "ca.pem"
    authority.cert_pem.write_to_path(ca)
    master_port, port = free_ports(2)
    url = f"rediss://127.0.0.1:{port}?sentinel=main&replicas=0&ssl_ca_certs={ca}"
    monitor = {"sentinel monitor": f"main 127.0.0.1 {master_port} 1"}
    with (
        LocalRedis(config=tls("master", master_port)) as master,
        master.client() as client,
        Sentinel(config=tls("sentinel", port) | monitor),
    ):
        for each in (write, write_async):
            if misnamed is None:
                each(url, next(tokens))
            else:
                with pytest.raises(StoreFailed, match="certificate"):
                    each(url, next(tokens))
                assert client.dbsize() == 0
        for each in (write, write_async):
            each(f"{url}&ssl_check_hostname=false", next(tokens))
