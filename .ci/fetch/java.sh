#!/usr/bin/env bash
# Installs a JDK and Maven, unless the machine has them.
set -euo pipefail

if ! type javac mvn > /dev/null 2>&1; then "$(dirname "$0")/install.sh" openjdk-17-jdk-headless maven; fi
