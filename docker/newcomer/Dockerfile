# A minimal image for trying zkfence without changing your machine. From the repository root:
#
#     docker build -t zkfence-try -f docker/newcomer/Dockerfile .
#     docker run --rm -it zkfence-try                                       # make demo
#     docker run --rm -it zkfence-try make demo ARGS="--receiver redis"
#     docker run --rm -it zkfence-try make test
#
# Each run performs the full setup inside the container, which needs the network.
FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates git make \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /zkfence
COPY . .
CMD ["make", "demo"]
