# A ZooKeeper server: 3.9 from Debian 13 (trixie), or 3.8 from Debian 12 (--build-arg SUITE=bookworm).
ARG SUITE=trixie
FROM debian:${SUITE}-slim
# The Java packages need the man page directory, which slim images lack.
RUN mkdir -p /usr/share/man/man1 \
    && apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends default-jre-headless libzookeeper-java \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 1000 zookeeper \
    && install --directory --owner zookeeper /data
COPY run.sh healthy.sh /usr/local/bin/
USER zookeeper
VOLUME /data
EXPOSE 2181
HEALTHCHECK --interval=2s --timeout=2s --start-period=30s --retries=5 CMD ["healthy.sh"]
CMD ["run.sh"]
