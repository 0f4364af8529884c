# Five independent Redis servers for local development. See README.md.
#
#   docker compose up --detach --wait          start durable nodes on 127.0.0.1:7001 to 7005
#   docker compose --profile volatile up -d    also start volatile nodes on ports 7101 to 7103
#
# `docker-compose` 1.28 or later also works, but does not support `--wait`.

x-node: &node
  image: ${QUORUMLOCK_IMAGE:-redis:8}
  # A killed node stays down until you restart it.
  restart: "no"
  stop_grace_period: 5s
  healthcheck:
    test: ["CMD", "redis-cli", "ping"]
    interval: 1s
    timeout: 2s
    retries: 30

x-durable: &durable
  <<: *node
  command: ["redis-server", "/etc/quorumlock/durable.conf"]

x-volatile: &volatile
  <<: *node
  command: ["redis-server", "/etc/quorumlock/volatile.conf"]
  # The image would otherwise create an anonymous volume, which `down` leaves behind.
  tmpfs: ["/data"]
  profiles: ["volatile"]

services:
  n1:
    <<: *durable
    ports: ["127.0.0.1:7001:6379"]
    volumes: ["./durable.conf:/etc/quorumlock/durable.conf:ro", "n1:/data"]
  n2:
    <<: *durable
    ports: ["127.0.0.1:7002:6379"]
    volumes: ["./durable.conf:/etc/quorumlock/durable.conf:ro", "n2:/data"]
  n3:
    <<: *durable
    ports: ["127.0.0.1:7003:6379"]
    volumes: ["./durable.conf:/etc/quorumlock/durable.conf:ro", "n3:/data"]
  n4:
    <<: *durable
    ports: ["127.0.0.1:7004:6379"]
    volumes: ["./durable.conf:/etc/quorumlock/durable.conf:ro", "n4:/data"]
  n5:
    <<: *durable
    ports: ["127.0.0.1:7005:6379"]
    volumes: ["./durable.conf:/etc/quorumlock/durable.conf:ro", "n5:/data"]

  v1:
    <<: *volatile
    ports: ["127.0.0.1:7101:6379"]
    volumes: ["./volatile.conf:/etc/quorumlock/volatile.conf:ro"]
  v2:
    <<: *volatile
    ports: ["127.0.0.1:7102:6379"]
    volumes: ["./volatile.conf:/etc/quorumlock/volatile.conf:ro"]
  v3:
    <<: *volatile
    ports: ["127.0.0.1:7103:6379"]
    volumes: ["./volatile.conf:/etc/quorumlock/volatile.conf:ro"]

volumes:
  n1:
  n2:
  n3:
  n4:
  n5:
