"""Fixtures that provide clean server state, for programs with hard-coded lock and table names."""

import pytest

from zkfence.testing import LocalEnsemble, LocalEtcd, LocalPostgres, LocalRedis


@pytest.fixture
def zookeeper(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> str:
    with zkfence_ensemble.client() as zk:
        zk.create(zkfence_namespace)
    return zkfence_ensemble.hosts + zkfence_namespace


@pytest.fixture
def etcd(zkfence_etcd: LocalEtcd) -> str:
    return zkfence_etcd.endpoint


@pytest.fixture
def redis_server(zkfence_redis: LocalRedis) -> str:
    with zkfence_redis.client() as client:
        client.flushall()
    return f"{zkfence_redis.host}:{zkfence_redis.port}"


@pytest.fixture
def postgres(zkfence_postgres: LocalPostgres, zkfence_namespace: str) -> str:
    with zkfence_postgres.connect(autocommit=True) as connection:
        connection.execute(f'CREATE DATABASE "{zkfence_namespace}"')
    return zkfence_postgres.dsn.replace("dbname=postgres", f"dbname={zkfence_namespace}")
