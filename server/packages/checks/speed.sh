#!/usr/bin/env bash
# Compares puts, linearizable reads and locks with the latest release, and fails if one of them has
# lost more than a tenth. Run it on an idle machine. Without arguments, it builds all binaries.
#
#   speed.sh [TENURE_BENCH EARLIER_TENURED TENURED]
set -euo pipefail

if [ $# = 0 ]; then
  cd "$(dirname "$0")/../../.."
  source .ci/lib.sh
  earlier="$(.ci/fetch/earlier-releases.sh --release "$latest_release")"
  cargo build --locked --release --workspace --bin tenured --bin tenure-bench
  optimised="${CARGO_TARGET_DIR:-target}/release"
  set -- "$optimised/tenure-bench" "$earlier/tenured" "$optimised/tenured"
fi

table="$("$1" compare --a "$2" --b "$3" --name-a earlier --name-b current --dir /var/tmp \
  --workloads put,range,lock --clients 64 --rounds 6 --duration 2s --markdown)"
echo "$table"

# The seventh field is the median of the rounds' ratios.
awk -F ' *[|] *' '
  $4 ~ /^throughput/ {
    compared++
    if ($7 < 0.9) { print $2 " reaches only " $7 " times the earlier release"; failed = 1 }
  }
  END { exit failed || compared != 3 }' <<< "$table"
