#!/usr/bin/env bash
# Runs the commands and code of the README and the tutorials with the debug binaries, and checks the
# defaults that the manual repeats. Needs root for network namespaces, Go, micromamba, and Node.js.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

.ci/steps/defaults.py "$binaries"

# The host in the Go client's module path is a placeholder, so Go must not contact it.
GOPROXY="$(go env GOPROXY | sed 's/[,|]direct//')"
export GOPROXY

grpcurl="$(.ci/fetch/conda-forge.sh grpcurl 1.9.3)"
PATH="$grpcurl:$PATH" .ci/steps/documents.py "$binaries" "$@"
