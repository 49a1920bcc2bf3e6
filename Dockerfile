# Tenure's image; docs/operations/installing.md explains its use. `docker build .` compiles both binaries.

# An image of Debian with Rust, a C compiler and ca-certificates.
ARG BUILD_IMAGE=rust:1.100.1-bookworm
# The stage that provides the image's files. The release selects `prebuilt`.
ARG FILES=build

FROM ${BUILD_IMAGE} AS build
ARG COMMIT=
WORKDIR /src
COPY . .
RUN binaries="$(TENURE_COMMIT="$COMMIT" server/packages/link-static.sh release)" && \
    strip "$binaries"/* && \
    server/packages/image-files.sh "$binaries" /image && \
    rm -r target

# Takes the output of image-files.sh from the build context.
FROM scratch AS prebuilt
COPY . /image/

FROM ${FILES} AS files

FROM scratch
COPY --from=files /image/root/ /
COPY --from=files --chown=65532:65532 /image/state/ /var/lib/
COPY --from=files --chown=65532:65532 /image/top/ /

ARG COMMIT=
LABEL org.opencontainers.image.title="Tenure" \
      org.opencontainers.image.description="Coordination service: leases, locks, elections and a registry" \
      org.opencontainers.image.version="0.9.0" \
      org.opencontainers.image.revision="${COMMIT}" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.url="https://example.org/tenure" \
      org.opencontainers.image.source="https://example.org/tenure"

USER 65532:65532
WORKDIR /
VOLUME /var/lib/tenure
EXPOSE 2379 2380

# A socket keeps the check independent of the user's ports and certificates. /dev/shm is writable even
# with a read-only root. The check needs no quorum, because Swarm resolves only healthy members' names.
ENV PATH=/usr/local/bin TENURE_HEALTH_SOCKET=/dev/shm/tenured.sock
HEALTHCHECK --interval=5s --timeout=10s --start-period=1m --retries=6 \
    CMD ["tenure", "endpoint", "health", "--live", "--endpoints=unix:///dev/shm/tenured.sock"]

# server/src/config/container.rs has the defaults of this subcommand.
ENTRYPOINT ["/usr/local/bin/tenured", "container"]
