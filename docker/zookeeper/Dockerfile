# A ZooKeeper server.
ARG SUITE=trixie
FROM debian:${SUITE}-slim
# The Java packages need the man page directory, which slim images lack.
RUN mkdir -p /usr/share/man/man1 \
    && apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends default-jre-headless \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --system --uid 1000 zookeeper \
    && install --directory --owner zookeeper /data
# Where the server comes from:
#   apache   the release VERSION from ARCHIVE
#   jars     the directory jars beside this file, which build.sh fills for a build without the internet
#   debian   the package of SUITE, which can lose writes in Debian 12 and 13, for testing upgrades
ARG SERVER=apache
ARG VERSION=3.9.7
ARG ARCHIVE=https://archive.apache.org/dist/zookeeper
# The pattern lets COPY succeed without that directory.
COPY install.sh jar[s] /tmp/server/
RUN /tmp/server/install.sh && rm -r /tmp/server
COPY run.sh healthy.sh /usr/local/bin/
USER zookeeper
VOLUME /data
EXPOSE 2181
HEALTHCHECK --interval=2s --timeout=2s --start-period=30s --retries=5 CMD ["healthy.sh"]
CMD ["run.sh"]
