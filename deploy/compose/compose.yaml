# Three servers on one host, without authentication. See docs/operations/deploy.md.
# The profile `redis` adds three Redis servers with their agents, and a gateway.
name: annulus

x-server: &server
  image: annulus:0.8.0
  # The image is built locally. A registry's image of the same name is not this project's.
  pull_policy: never
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s
  ulimits:
    nofile: 65536
  environment:
    ANNULUS_ENDPOINTS: 127.0.0.1:7001
  healthcheck:
    # A linearizable read, so it needs a quorum.
    test: [CMD, /usr/local/bin/annulus, ring, list, --timeout=2s]
    interval: 5s
    timeout: 5s
    start_period: 30s

x-redis: &redis
  profiles: [redis]
  image: docker.io/library/redis:8
  # The agent would delete entries that Redis loaded from disk.
  command: [redis-server, --save, "", --protected-mode, "no", --maxmemory, 256mb, --maxmemory-policy, volatile-lru]
  user: "65532:65532"
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    test: [CMD, redis-cli, -e, ping]
    interval: 2s
    timeout: 2s
    start_period: 30s

x-agent: &agent
  <<: *server
  profiles: [redis]
  environment:
    ANNULUS_ENDPOINTS: server1:7001,server2:7001,server3:7001
  healthcheck:
    # The image has no HTTP client.
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/9001 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && read -r _ status _ <&3 && ((status == 200))
    interval: 5s
    timeout: 5s
    start_period: 30s

x-servers: &servers
  server1: {condition: service_healthy}
  server2: {condition: service_healthy}
  server3: {condition: service_healthy}

services:
  server1:
    <<: *server
    command:
      - serve
      - --id=1
      - --advertise=server1:7001
      - --initial-cluster=1=server1:7001,2=server2:7001,3=server3:7001
      - --listen=0.0.0.0:7001
      - --metrics=0.0.0.0:9001
      - --data-dir=/var/lib/annulus/data
      - --insecure
    ports: ["127.0.0.1:7001:7001", "127.0.0.1:9001:9001"]
    volumes: ["server1:/var/lib/annulus"]

  server2:
    <<: *server
    command:
      - serve
      - --id=2
      - --advertise=server2:7001
      - --initial-cluster=1=server1:7001,2=server2:7001,3=server3:7001
      - --listen=0.0.0.0:7001
      - --metrics=0.0.0.0:9001
      - --data-dir=/var/lib/annulus/data
      - --insecure
    ports: ["127.0.0.1:7002:7001", "127.0.0.1:9002:9001"]
    volumes: ["server2:/var/lib/annulus"]

  server3:
    <<: *server
    command:
      - serve
      - --id=3
      - --advertise=server3:7001
      - --initial-cluster=1=server1:7001,2=server2:7001,3=server3:7001
      - --listen=0.0.0.0:7001
      - --metrics=0.0.0.0:9001
      - --data-dir=/var/lib/annulus/data
      - --insecure
    ports: ["127.0.0.1:7003:7001", "127.0.0.1:9003:9001"]
    volumes: ["server3:/var/lib/annulus"]

  redis1: *redis

  agent1:
    <<: *agent
    command:
      - redis
      - serve
      - --ring=cache
      - --node=redis1
      - --zone=z1
      - --server=redis1:6379
      - --advertise=agent1:7101
      - --listen=0.0.0.0:7101
      - --metrics=0.0.0.0:9001
      - --data-dir=/var/lib/annulus/data
      - --join
      - --insecure
    # Compose starts the agent after these, and stops it before them.
    depends_on:
      <<: *servers
      redis1: {condition: service_healthy}
    volumes: ["agent1:/var/lib/annulus"]

  redis2: *redis

  agent2:
    <<: *agent
    command:
      - redis
      - serve
      - --ring=cache
      - --node=redis2
      - --zone=z1
      - --server=redis2:6379
      - --advertise=agent2:7101
      - --listen=0.0.0.0:7101
      - --metrics=0.0.0.0:9001
      - --data-dir=/var/lib/annulus/data
      - --join
      - --insecure
    depends_on:
      <<: *servers
      redis2: {condition: service_healthy}
    volumes: ["agent2:/var/lib/annulus"]

  redis3: *redis

  agent3:
    <<: *agent
    command:
      - redis
      - serve
      - --ring=cache
      - --node=redis3
      - --zone=z1
      - --server=redis3:6379
      - --advertise=agent3:7101
      - --listen=0.0.0.0:7101
      - --metrics=0.0.0.0:9001
      - --data-dir=/var/lib/annulus/data
      - --join
      - --insecure
    depends_on:
      <<: *servers
      redis3: {condition: service_healthy}
    volumes: ["agent3:/var/lib/annulus"]

  create-ring:
    <<: *agent
    restart: "no"
    healthcheck: {disable: true}
    entrypoint: [bash, -ec]
    command:
      - |
        annulus ring create cache --redis --if-needed
        # A lookup works once the ring is bootstrapped. The bootstrap is refused until the agents have registered.
        until annulus lookup cache key || annulus ring bootstrap cache redis1 redis2 redis3; do
          ((SECONDS < 60))
          sleep 1
        done
    depends_on:
      agent1: {condition: service_started}
      agent2: {condition: service_started}
      agent3: {condition: service_started}

  gateway:
    <<: *agent
    command:
      - redis
      - proxy
      - --ring=cache
      - --listen=0.0.0.0:6379
      - --metrics=0.0.0.0:9001
      - --cache-dir=/var/lib/annulus/snapshots
      - --insecure
    depends_on:
      create-ring: {condition: service_completed_successfully}
    ports: ["127.0.0.1:6380:6379", "127.0.0.1:9004:9001"]
    volumes: ["gateway:/var/lib/annulus"]

volumes:
  server1:
  server2:
  server3:
  agent1:
  agent2:
  agent3:
  gateway:
