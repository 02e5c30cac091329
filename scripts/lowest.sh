#!/bin/sh
# Creates build/lowest for `make test-lowest`: the lowest versions of the runtime dependencies and extras that
# pyproject.toml allows, with the newest compatible versions of everything else. Needs the network.
set -eu

cd "$(dirname "$0")/.."
uv=build/uv/bin/uv

"$uv" venv --quiet --clear --python .venv/bin/python build/lowest
"$uv" pip compile pyproject.toml --python build/lowest --all-extras --resolution lowest-direct --no-deps \
    --no-header --no-annotate --output-file build/lowest/versions.txt
# Old Starlette releases need httpx for their test client. import-linter needs a newer rich, and no test uses it.
echo import-linter >build/lowest/excluded.txt
"$uv" pip install --quiet --python build/lowest --requirements build/lowest/versions.txt \
    --excludes build/lowest/excluded.txt --only-binary :all: --no-binary kerberos --no-binary mysqlclient \
    --group build --group test --group test-all --editable . httpx
# The S3 tests look for SeaweedFS beside their interpreter, and scripts/setup.sh installs it only in .venv.
ln -s ../../../.venv/bin/weed build/lowest/bin/
