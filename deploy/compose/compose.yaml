# Three servers on one host, without authentication. See docs/operations/deploy.md.
name: annulus

x-server: &server
  image: annulus:0.3.0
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

volumes:
  server1:
  server2:
  server3:
