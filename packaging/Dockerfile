# An image with kvraft, which is also there under the name etcd, and etcdctl for health checks.
#
#   docker build -f packaging/Dockerfile -t kvraft .
#   docker run -p 127.0.0.1:2379:2379 -v kvraft:/var/lib/kvraft kvraft
#   docker run kvraft etcd --name a --initial-cluster …
FROM rust:1.100-slim-bookworm AS build
RUN apt-get update \
 && apt-get install --yes --no-install-recommends libssl-dev pkg-config
WORKDIR /src
COPY . .
# The commit that `kvraft --version` names.
ARG KVRAFT_COMMIT
# 1 enables profile-guided optimization, as in a release. It compiles the program twice.
ARG PGO=0
RUN if [ "$PGO" = 1 ]; then \
      rustup component add llvm-tools \
      && cargo run --locked --package xtask -- pgo \
      && install -D target/pgo/kvraft target/dist/kvraft; \
    else \
      cargo build --profile dist --locked --package kvraft --features post-quantum; \
    fi

FROM debian:bookworm-slim
RUN apt-get update \
 && apt-get install --yes --no-install-recommends ca-certificates etcd-client libssl3 \
 && rm -rf /var/lib/apt/lists/*
COPY --from=build /src/target/dist/kvraft /usr/local/bin/kvraft
# The modules of Testcontainers for Go and Java can name /data.etcd as the data directory.
RUN ln -s kvraft /usr/local/bin/etcd \
 && useradd --no-create-home --uid 2379 --home-dir /var/lib/kvraft --shell /usr/sbin/nologin kvraft \
 && install --directory --owner kvraft --group kvraft --mode 0700 /var/lib/kvraft /data.etcd
USER 2379
WORKDIR /var/lib/kvraft
VOLUME /var/lib/kvraft
ENV ETCD_DATA_DIR=/var/lib/kvraft/data
ENV ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
# A server uses this if it lists or advertises a remote peer URL. Otherwise it uses loopback.
ENV ETCD_CLUSTER_LISTEN_PEER_URLS=http://0.0.0.0:2380
EXPOSE 2379 2380
# Fails without a quorum.
# With TLS, set KVRAFT_ENDPOINTS=https://localhost:2379 and KVRAFT_CACERT. It needs no user.
HEALTHCHECK --start-period=1m CMD ["kvraft", "status", "--ready"]
CMD ["etcd"]
