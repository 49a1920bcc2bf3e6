# `just check` is the gate for a change, `just quick CRATE` the check while working on it. Each recipe is a plain command that also
# works without just.

# Lists the recipes.
default:
    @just --list

# Checks everything that must hold before a change is delivered. Changes nothing.
check: static test

# Runs the checks other than tests.
static: format lint scripts documents licences spelling

# Checks one crate: format, lints, all its tests or those whose names contain a filter, and the workspace's own rules.
quick crate="tenured" *filters: format
    .ci/quick.py {{ crate }} {{ filters }}

# Formats the code and applies lint suggestions.
fix:
    cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
    cargo fmt --all

# Checks the format.
format:
    cargo fmt --all --check

# Runs clippy with warnings as errors.
lint:
    cargo clippy --workspace --all-targets --locked -- -D warnings

# Lints shell and Python scripts (`.ci/fetch/checkers.sh` installs the linters).
scripts:
    .ci/lint-scripts.sh

# Runs all tests that are not ignored.
test:
    cargo test --workspace --locked

# Fuzzes the parsers for five minutes each, or only these; see docs/internals/testing.md.
fuzz *targets:
    server/fuzz/run {{ targets }}

# Fetches the etcd programs into a cache outside the repository.
peers:
    .ci/peers.sh > /dev/null

# Builds the API documentation and checks its links.
documents:
    RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" cargo doc --workspace --no-deps --locked --document-private-items

# Checks licences, sources and bans of dependencies (`.ci/fetch/checkers.sh` installs cargo-deny). Advisories need the network, so they have a recipe of their own.
licences:
    cargo-deny check licenses bans sources

# Checks dependencies against the published advisories.
advisories:
    cargo-deny check advisories

# Checks the spelling of names and text (`.ci/fetch/checkers.sh` installs typos).
spelling:
    typos

# Makes all packages in dist/, with checksums. `--quick` reuses the optimised build, and leaves out arm64. `--server` makes only the server's.
release *flags:
    server/packages/release {{ flags }}

# Checks advisories, the packages in dist/, the image under Docker, Kubernetes, `cargo install`, upgrades from older releases, speed, types for macOS, and arm64 if the release has it. Needs root.
check-release: advisories
    server/packages/checks/packages.sh dist
    server/packages/checks/containers.py
    server/packages/checks/bundle.sh
    server/packages/checks/bundle-lifetime.sh
    server/packages/checks/kubernetes-storage.sh dist
    server/packages/checks/install-from-git.py
    server/packages/checks/older-releases.sh
    server/packages/checks/speed.sh
    server/packages/checks/macos.sh
    server/packages/checks/arm64.sh

# Runs docs/operations/kubernetes.md on the real cluster that `--context` names; `--help` lists what else it needs.
check-pods *flags:
    server/packages/checks/pods.py {{ flags }}

# Runs Kubernetes' API server on three members through a leader failure. Needs micromamba and openssl.
check-kubernetes *tenured:
    server/packages/checks/kubernetes-storage.sh {{ tenured }}

# One member on 127.0.0.1:2379, its data in default.etcd.
run *flags:
    cargo run --release --bin tenured -- {{ flags }}

# Three members on 127.0.0.1:2379, 2389 and 2399, their data in tenure-cluster; Ctrl-C stops them.
cluster *flags:
    cargo build --release --bin tenured --bin tenure
    target/release/tenure cluster {{ flags }}

# Measures the server against an etcd, in turn; docs/reference/performance.md says how to read the output.
bench etcd="etcd" *flags:
    cargo build --release --package tenured --package tenure-bench
    target/release/tenure-bench compare --a '{{ etcd }}' --b target/release/tenured --rounds 5 --duration 1500ms \
        {{ flags }}

# Compares locks with etcd, ZooKeeper and Redis through their Go libraries: throughput, distance and hangs; see bench/README.md.
bench-locks *flags:
    cargo build --release --bin tenured
    .ci/fetch/etcd-newest.sh
    go build -C bench/go -o "$PWD/target/bench-locks" ./locks
    for setup in --members=1 --members=3 --sites; do \
        target/bench-locks "$setup" --tenured "${CARGO_TARGET_DIR:-target}/release/tenured" \
            --etcd "${TENURE_PEERS:-$HOME/.cache/tenure-peers}/etcd-3.7.4/etcd" {{ flags }} || exit; \
    done

# Compares leases and failovers with etcd's on slow disks; see bench/README.md.
bench-slow-disk *flags:
    cargo build --release --bin tenured
    .ci/fetch/etcd-newest.sh
    go build -C bench/go -o "$PWD/target/bench-slow-disk" ./slowdisk
    target/bench-slow-disk {{ flags }} --servers \
        "${CARGO_TARGET_DIR:-target}/release/tenured,${TENURE_PEERS:-$HOME/.cache/tenure-peers}/etcd-3.7.4/etcd"

# Loads three members and kills their leader; bench/go/capacity/README.md describes the scenarios.
bench-capacity scenarios="locks patroni registry watchers" *flags:
    cargo build --release --bin tenured
    go build -C bench/go -o ../../target/release/tenure-capacity ./capacity
    status=0; for scenario in {{ scenarios }}; do \
        target/release/tenure-capacity --server target/release/tenured --dir target --scenario $scenario {{ flags }} || status=$?; \
        if [ $status -gt 1 ]; then break; fi; \
    done; exit $status
