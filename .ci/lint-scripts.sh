#!/usr/bin/env bash
# Runs shellcheck on all shell scripts, ruff on all Python files, and mypy on those that are not
# tests. Skips the files in unlinted.txt. fetch/checkers.sh installs the tools.
set -euo pipefail
cd "$(dirname "$0")/.."

shell=()
python=()
while IFS= read -r file; do
  [ -f "$file" ] || continue
  IFS= read -r -n 80 first_line < "$file" || true

  if [[ $file == *.py || $first_line == '#!'*python* ]]; then
    python+=("$file")
  elif [[ $file == *.sh || $first_line =~ ^#!.*[/\ ](ba)?sh($|\ ) ]]; then
    shell+=("$file")
  fi
done < <(git ls-files --cached --others --exclude-standard | grep -vxFf .ci/unlinted.txt)

shellcheck "${shell[@]}"

for file in "${python[@]}"; do
  # steps/python.sh checks these as packages, with their dependencies installed.
  case $file in clients/python/* | clients/conformance/*) continue ;; esac

  settings=(--quiet --config clients/python/pyproject.toml)
  # These run in Debian's Python, which PostgreSQL's user can read.
  if [[ $file == examples/patroni/* ]]; then settings+=(--target-version py311); fi
  ruff check "${settings[@]}" "$file"
  ruff format --diff "${settings[@]}" "$file"

  imports=clients/conformance
  if [[ $file == examples/postgres/* ]]; then imports=clients/python/src; fi
  if [[ $file != */tests/* ]]; then MYPYPATH=$imports mypy --strict --no-error-summary "$file"; fi
done
