# One server with a password and a volume. See manual/containers.md.
#   export REDIS_PASSWORD=...
#   docker compose --file deploy/compose.yaml up --detach --wait
name: eagledb

services:
  eagledb:
    image: eagledb
    # The image is in no registry.
    pull_policy: build
    build:
      context: ..
      dockerfile: deploy/docker/Dockerfile
    command: [--maxmemory, 1gb]
    environment:
      REDIS_PASSWORD: ${REDIS_PASSWORD:?set it to the password for clients}
    ports:
      - 127.0.0.1:6379:6379
    volumes:
      - data:/data
    read_only: true
    # Without capabilities, the entry point cannot change the user.
    user: "10001:10001"
    cap_drop: [ALL]
    restart: unless-stopped
    # For shutdown-timeout and the last writes.
    stop_grace_period: 2m

volumes:
  data:
