# A worker with zkfence and its store drivers, pinned by constraints.txt. Build from the repository root.
ARG SUITE=trixie
FROM python:3.15-slim-${SUITE}
RUN apt-get update \
    && apt-get install --yes --no-install-recommends libpq5 \
    && rm -rf /var/lib/apt/lists/* \
    && python3.15 -m venv /opt/zkfence \
    && useradd --system --uid 1000 worker
ENV PATH=/opt/zkfence/bin:$PATH PYTHONUNBUFFERED=1
WORKDIR /tmp/clone
COPY pyproject.toml constraints.txt README.md CHANGELOG.md LICENSE ./
COPY zkfence zkfence
COPY receivers receivers
COPY docs docs
# Copy the wheels from build.sh, if any. LICENSE is listed because COPY fails if no source matches.
COPY LICENSE build/wheel[s] build/wheels/
# For an offline build, set PIP_NO_INDEX=1 and point PIP_FIND_LINKS at the wheels under /tmp/clone.
ARG PIP_NO_INDEX
ARG PIP_FIND_LINKS
RUN sed -n 's/^\([a-z0-9-]*==[^ ]*\).*/\1/p' constraints.txt >/tmp/constraints.txt \
    && PIP_CONSTRAINT=/tmp/constraints.txt pip install --no-cache-dir '.[redis,postgres,metrics]' \
    && rm -rf /tmp/clone
WORKDIR /srv
COPY docker/worker/worker.py /srv/
USER worker
HEALTHCHECK --interval=5s --timeout=2s --start-period=60s --retries=3 \
    CMD ["sh", "-c", "find /tmp/alive -newermt '-30 seconds' | grep -q ."]
CMD ["python", "/srv/worker.py"]
