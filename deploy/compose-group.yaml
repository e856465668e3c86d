# A failover group of three servers on one machine. See manual/failover-groups.md.
#   export REDIS_PASSWORD=...
#   docker compose --file deploy/compose-group.yaml up --detach --wait
# Other services of this file reach the primary at eagledb:6380, or ask the Sentinels a, b and c at
# port 26379 for "main". On the host, each of the ports 6379, 6380 and 6381 leads to the primary.
name: eagledb-group

x-node: &node
  image: eagledb
  # The image is in no registry. The first service builds it.
  pull_policy: never
  command: >-
    --failover-group main --cluster-join a:6379 b:6379 c:6379 --cluster-node-timeout 5000
    --sentinel-port 26379 --primary-port 6380 --maxmemory 1gb
  environment:
    REDIS_PASSWORD: ${REDIS_PASSWORD:?set it to the password for clients}
    # If it is set, a node needs it to join, and not the password.
    EAGLE_CONF_CLUSTER_SECRET: ${EAGLE_SECRET:-}
  networks:
    default:
      aliases: [eagledb]
  read_only: true
  # Without capabilities, the entry point cannot change the user.
  user: "10001:10001"
  cap_drop: [ALL]
  restart: unless-stopped
  # For the handover to a replica, and shutdown-timeout.
  stop_grace_period: 2m

services:
  a:
    <<: *node
    pull_policy: build
    build:
      context: ..
      dockerfile: deploy/docker/Dockerfile
    ports: ["127.0.0.1:6379:6380"]
    volumes: ["data-a:/data"]
  b:
    <<: *node
    ports: ["127.0.0.1:6380:6380"]
    volumes: ["data-b:/data"]
  c:
    <<: *node
    ports: ["127.0.0.1:6381:6380"]
    volumes: ["data-c:/data"]

volumes:
  data-a:
  data-b:
  data-c:
