#!/usr/bin/env bash
# Fails if the public interface of the Go or Python library has an incompatible change since the
# latest release that is not in the list of accepted breaks. Works on a copy, and changes nothing.
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/lib.sh

apidiff_version=v0.0.0-20261121134650-e1094eeca1b5
griffe_version=2.5.0
accepted=clients/accepted-breaks.txt

# Copies the lines of a report that name no accepted break: unaccepted LANGUAGE
unaccepted() {
  grep -vFf <(sed -n "s/^$1  *\(.*\)/ \1: /p" "$accepted") || [ $? = 1 ]
}

require_commit "$latest_release"
if git diff --quiet "$latest_release" -- "$accepted" && grep -q '^[a-z]' "$accepted"; then
  die "the entries of $accepted belong to the latest release; delete them"
fi

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
status=0

# apidiff must be built with the Go release whose export data it reads, so only Go caches it.
GOBIN="$work" go install "golang.org/x/exp/cmd/apidiff@$apidiff_version"
git archive "$latest_release" clients/go | tar --extract --directory="$work"
server/packages/rename --tree "$work"
# Examples are programs, which no one can import.
rm -r "$work/clients/go/examples"
module="$(go list -C clients/go -m)"
(cd "$work/clients/go" && "$work/apidiff" -m -w "$work/released" "$module")
(cd clients/go && "$work/apidiff" -m -w "$work/current" "$module")

# Its exit code does not depend on what it finds.
changes="$("$work/apidiff" -m -incompatible "$work/released" "$work/current" | unaccepted go)"
if [ -n "$changes" ]; then
  echo "$changes" >&2
  status=1
fi

# griffe adds a branch and a worktree to the repository in which it runs.
tools="$(python_tools griffe "griffe==$griffe_version")"
git clone --quiet --shared --no-checkout . "$work/clone"
cp --recursive --parents clients/python/src "$work/clone"

# It exits with 1 after a break and after an error, and prints both.
griffe=("$tools/griffe" check tenure --search clients/python/src --against "$latest_release" --no-color)
report="$(cd "$work/clone" && "${griffe[@]}" 2>&1)" || [ $? = 1 ]
# A private base class is no part of the interface.
changes="$(sed -E '/Base class was removed: \[tenure\._[A-Za-z_.]+\] -> /d' <<< "$report" | unaccepted python)"
if [ -n "$changes" ]; then
  echo "$changes" >&2
  status=1
fi

[ "$status" = 0 ] || die "keep the interfaces of the latest release, or list a deliberate break in $accepted"
