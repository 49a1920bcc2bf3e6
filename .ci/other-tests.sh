#!/usr/bin/env bash
# Runs a test binary for Cargo, unless .ci/run has steps of its own for it. Cargo cannot exclude a
# target, and a list of the others would miss a new one.
case "${1##*/}" in
  cli-* | faults-* | load-* | model-* | recipes-* | server-* | simulation-* | state-* | workloads-*) ;;
  *) exec "$@" ;;
esac
