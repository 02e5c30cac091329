#!/bin/sh
# Writes constraints.txt: the version and the sha256 of every file of every package that pyproject.toml asks for (run
# time, all extras, groups dev and docs), for Python 3.11 and later on every platform. Pins stay as they are where they can:
# `make constraints` with ARGS=--upgrade or ARGS="--upgrade-package NAME" moves them. Needs the network.
set -eu

cd "$(dirname "$0")/.."

# The file must not depend on, or tell of, the machine that it was made on: no mirror, no folder of wheels.
unset UV_INDEX UV_DEFAULT_INDEX UV_INDEX_URL UV_EXTRA_INDEX_URL UV_FIND_LINKS UV_NO_INDEX UV_EXCLUDE_NEWER \
    UV_INDEX_STRATEGY UV_OVERRIDE UV_CONSTRAINT UV_BUILD_CONSTRAINT
build/uv/bin/uv pip compile pyproject.toml --all-extras --group dev --group docs --output-file constraints.txt \
    --universal --python-version 3.11 --no-build --generate-hashes \
    --no-config --no-emit-index-url --no-emit-find-links --custom-compile-command 'make constraints' --quiet "$@"
