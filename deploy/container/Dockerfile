# From the repository root: docker build -f deploy/container/Dockerfile -t annulus:0.8.0 .
# To use a binary that you already have, add --build-context build=DIRECTORY, where DIRECTORY holds `annulus`.

FROM docker.io/library/rust:1.100.1-slim-bookworm AS build
# Use the image's toolchain as it is. rust-toolchain.toml would download the linters.
ENV RUSTUP_TOOLCHAIN=$RUST_VERSION
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,target=/src/target,sharing=locked \
    cargo build --release --locked -p annulus-cli && install --strip target/release/annulus /annulus

FROM docker.io/library/debian:bookworm-slim
LABEL org.opencontainers.image.title="Annulus" org.opencontainers.image.licenses="MIT OR Apache-2.0"
# The system's roots, for rediss:// servers with a public certificate.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
# A new named volume inherits this owner.
RUN install --directory --owner=65532 --group=65532 /var/lib/annulus
COPY LICENSE-APACHE LICENSE-MIT /usr/share/doc/annulus/
COPY --from=build /annulus /usr/local/bin/annulus
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 65532:65532
WORKDIR /var/lib/annulus
EXPOSE 7001 9001
ENTRYPOINT ["/usr/local/bin/annulus"]
CMD ["--help"]
