#!/bin/sh
# Installs Azurite, Microsoft's Azure Storage emulator, from npm into the directory $1. Without npm it does nothing, and
# the Azure tests are skipped.
set -eu
version=3.38.0
! grep -qsF "\"version\": \"$version\"" "$1/azurite/node_modules/azurite/package.json" || exit 0
command -v npm >/dev/null 2>&1 || { echo "npm is not installed; the Azure tests will be skipped"; exit 0; }
npm install --prefix "$1/azurite" --ignore-scripts --no-audit --no-fund --silent "azurite@$version"
