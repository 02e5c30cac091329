# A playground with a three-node ZooKeeper ensemble, two stores and three workers. See README.md for usage.
name: zkfence

x-zookeeper: &zookeeper
  image: zkfence/zookeeper
  build: zookeeper
  environment: &ensemble
    ZOO_SERVERS: server.1=zk1:2888:3888;2181 server.2=zk2:2888:3888;2181 server.3=zk3:2888:3888;2181

services:
  zk1:
    <<: *zookeeper
    environment: { <<: *ensemble, ZOO_MY_ID: 1 }
    ports: ["127.0.0.1:12181:2181"]
    volumes: ["zk1:/data"]
  zk2:
    <<: *zookeeper
    environment: { <<: *ensemble, ZOO_MY_ID: 2 }
    ports: ["127.0.0.1:12182:2181"]
    volumes: ["zk2:/data"]
  zk3:
    <<: *zookeeper
    environment: { <<: *ensemble, ZOO_MY_ID: 3 }
    ports: ["127.0.0.1:12183:2181"]
    volumes: ["zk3:/data"]
  redis:
    image: zkfence/redis
    build: redis
    ports: ["127.0.0.1:16379:6379"]
    volumes: ["redis:/data"]
  postgres:
    image: zkfence/postgres
    build: postgres
    ports: ["127.0.0.1:15432:5432"]
    volumes: ["postgres:/data"]
  worker:
    image: zkfence/worker
    build:
      context: ..
      dockerfile: docker/worker/Dockerfile
      args: [PIP_NO_INDEX, PIP_FIND_LINKS] # passed through from the environment
    environment:
      ZOOKEEPER: zk1:2181,zk2:2181,zk3:2181
      REDIS: redis://redis
      POSTGRES: postgresql://postgres@postgres/postgres
    deploy: { replicas: 3 }
    depends_on:
      zk1: { condition: service_healthy }
      zk2: { condition: service_healthy }
      zk3: { condition: service_healthy }
      redis: { condition: service_healthy }
      postgres: { condition: service_healthy }
  prometheus:
    profiles: [metrics]
    image: zkfence/prometheus
    build: { context: .., dockerfile: docker/prometheus/Dockerfile }
    ports: ["127.0.0.1:19090:9090"]
    volumes: ["prometheus:/data"]

volumes: { zk1: , zk2: , zk3: , redis: , postgres: , prometheus: }
