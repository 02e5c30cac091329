#!/bin/sh
# Gives the test system in ROOT a copy of an interpreter, which must be self-contained, as uv's and conda's are.
#
#     copy-python.sh PYTHON ROOT
set -eu

prefix=$("$1" -c 'import sys; print(sys.base_prefix)')
name=$("$1" -c 'import sysconfig; print("python" + sysconfig.get_python_version())')
if [ "$prefix" = /usr ]; then
    echo "$1 is part of this system and cannot be copied; add PYTHON=… with one from uv or conda to the make command" >&2
    exit 1
fi
mkdir -p "$2/opt" "$2/usr/local/bin"
cp -a "$prefix/." "$2/opt/python"
ln -s "/opt/python/bin/$name" "$2/usr/local/bin/"
