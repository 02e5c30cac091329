#!/bin/sh
# Writes constraints.txt with the versions and SHA-256 hashes of all dependencies in pyproject.toml (runtime, extras,
# and all dependency groups), for Python 3.15 and later on all platforms. Existing pins are kept where possible. To
# update them, run `make constraints` with ARGS=--upgrade or ARGS="--upgrade-package NAME". Needs the network.
set -eu

cd "$(dirname "$0")/.."

# Keep machine-specific settings, such as mirrors and wheel directories, out of the output.
unset UV_INDEX UV_DEFAULT_INDEX UV_INDEX_URL UV_EXTRA_INDEX_URL UV_FIND_LINKS UV_NO_INDEX UV_EXCLUDE_NEWER \
    UV_INDEX_STRATEGY UV_OVERRIDE UV_CONSTRAINT UV_BUILD_CONSTRAINT
# Reading a source package's dependencies runs its code, so only kerberos, which lacks wheels, may be one.
build/uv/bin/uv pip compile pyproject.toml --all-extras --group build --group test --group test-all --group docs \
    --group python --output-file constraints.txt --universal --python-version 3.15 --generate-hashes \
    --only-binary :all: --no-binary kerberos \
    --no-config --no-emit-index-url --no-emit-find-links --custom-compile-command 'make constraints' --quiet "$@"
