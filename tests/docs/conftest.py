"""Fixtures that give each documentation page clean server state."""

from ..tools.fresh_servers import etcd as etcd
from ..tools.fresh_servers import postgres as postgres
from ..tools.fresh_servers import redis_server as redis_server
from ..tools.fresh_servers import zookeeper as zookeeper
