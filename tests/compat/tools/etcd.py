"""Read and write the etcd keys of a held lock through etcd's JSON API."""

import urllib3

from zkfence.etcd import EtcdLock
from zkfence.testing import LocalEtcd

from .places import to_json

NAME = "Bücher/7 {a}:100%"
NAMESPACE = "/compat"


def kv(server, method, **request):
    with urllib3.PoolManager() as http:
        response = http.request("POST", f"http://{server.endpoint}/v3/kv/{method}", json=request)
    assert response.status == 200, response.data
    return response.json()


def describe(contender):
    return {name: getattr(contender, name) for name in ("holds", "holder", "host", "pid", "info", "since", "path")}


def write_etcd(release):
    with LocalEtcd() as server, server.client() as client:
        lock = EtcdLock(client, NAME, namespace=NAMESPACE, info="the holder")
        with lock as grant:
            keys = kv(server, "range", key="AA==", range_end="AA==")["kvs"]  # from NUL to NUL means all keys
            found = {
                "keys": {each["key"]: each["value"] for each in keys},
                "holder": describe(*lock.contenders()),
                "lock": grant.stamp("any").lock,
                "token": int(grant.token),
            }
    (release / "etcd.json").write_bytes(to_json(found))
