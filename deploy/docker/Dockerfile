# The image of EagleDB. deploy/manual/containers.md explains its arguments and variables.
#   docker build --file deploy/docker/Dockerfile --tag eagledb .
#   docker run --detach --publish 127.0.0.1:6379:6379 --volume eagledb:/data eagledb
# It uses no feature of BuildKit, which the Docker of Debian and Ubuntu does not use by default.
FROM docker.io/library/rust:1.100-slim-bookworm AS build
# The build script of glommio fails without git, although it fetches nothing.
RUN apt-get update \
  && apt-get install --yes --no-install-recommends build-essential git pkg-config libhwloc-dev libudev-dev \
  && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# The version that the server reports. The default is that of Cargo.toml.
ARG VERSION=
RUN env ${VERSION:+EAGLE_VERSION=$VERSION} cargo build --release --locked --package eagle-node \
  && cp target/release/eagle-node /usr/local/bin/ \
  && bash deploy/notices.sh /usr/local/share/doc/eagledb \
  && rm -rf target

FROM docker.io/library/debian:bookworm-slim
# The users redis and valkey exist for services that name them. Any user can write to a new volume.
RUN for name in redis valkey; do \
    groupadd --system --non-unique --gid 999 $name \
    && useradd --system --non-unique --uid 999 --gid $name --home-dir /data $name || exit; \
  done \
  && apt-get update \
  && apt-get install --yes --no-install-recommends ca-certificates libhwloc15 curl redis-tools \
  && rm -rf /var/lib/apt/lists/* \
  && groupadd --system --gid 10001 eagledb \
  && useradd --system --uid 10001 --gid eagledb --no-create-home --home-dir /data eagledb \
  && install --directory --owner eagledb --group eagledb --mode 1777 /data
COPY deploy/docker/*.sh /tmp/commands/
RUN sh /tmp/commands/install-commands.sh /usr/local && rm -r /tmp/commands
COPY --from=build /usr/local/share/doc/eagledb /usr/share/doc/eagledb
COPY --from=build /usr/local/bin/eagle-node /usr/local/libexec/eagledb/eagle-node
VOLUME /data
WORKDIR /data
EXPOSE 6379 9121
# The container is healthy once its data is loaded. Failures do not count for the first hour, or
# Swarm would stop a server that is still loading. It does not wait for a cluster to form, because
# whatever forms the cluster may wait for healthy containers.
HEALTHCHECK --interval=10s --timeout=3s --start-period=1h --retries=3 \
  CMD ["/usr/local/libexec/eagledb/health-check.sh"]
STOPSIGNAL SIGTERM
# As in the image of Redis, other containers may connect without a password, and idle connections
# stay open. A file, a variable or a flag overrides these defaults.
ENV EAGLE_CONF_DEFAULT_PROTECTED_MODE=no EAGLE_CONF_DEFAULT_TIMEOUT=0
# It starts as root, and runs the server as the owner of the volume.
ENTRYPOINT ["/usr/local/libexec/eagledb/entrypoint.sh"]
