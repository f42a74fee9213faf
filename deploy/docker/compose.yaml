# Three nodes that discover each other and bootstrap a cluster. Run these commands in this directory:
#   [ -e .env ] || (umask 077 && echo "ASPEN_CLUSTER_SECRET=$(openssl rand -hex 32)" > .env)
#   docker compose up --build --wait    # the first build takes about three minutes
#   docker compose exec aspen-1 aspen cluster status
#   dig @127.0.0.1 -p 5301 version.bind CH TXT
# Keep .env. The secret must stay the same when you recreate the containers.
# Only this machine can reach the nodes. compose.production.yaml opens them to other machines.
name: aspen

x-node: &node
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
    args:
      VERSION: ${ASPEN_BUILD_VERSION:-}
  image: aspen
  restart: unless-stopped
  stop_grace_period: 60s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # The image's own check also passes while a node waits for its peers, so `up --wait` would return too early.
  healthcheck:
    test:
      - CMD
      - python3
      - -c
      - >-
        from urllib.request import ProxyHandler, build_opener;
        build_opener(ProxyHandler({})).open('http://127.0.0.1:8080/readyz?for=dns', timeout=4)
  environment:
    ASPEN_CLUSTER_SECRET: ${ASPEN_CLUSTER_SECRET:?set ASPEN_CLUSTER_SECRET in .env, as described in docs/how-to/docker.md}
    # The first three nodes bootstrap the cluster. Any further nodes join it.
    ASPEN_AUTO_CLUSTER: "3"
    ASPEN_IROH_BOOTSTRAP_NODES: aspen-1:7300,aspen-2:7300,aspen-3:7300
    ASPEN_IROH_ENABLE_MDNS: "false"

services:
  aspen-1:
    <<: *node
    hostname: aspen-1
    volumes: ["aspen-1:/var/lib/aspen"]
    ports: ["127.0.0.1:5301:5300/udp", "127.0.0.1:5301:5300/tcp", "127.0.0.1:8081:8080/tcp"]
  aspen-2:
    <<: *node
    hostname: aspen-2
    volumes: ["aspen-2:/var/lib/aspen"]
    ports: ["127.0.0.1:5302:5300/udp", "127.0.0.1:5302:5300/tcp", "127.0.0.1:8082:8080/tcp"]
  aspen-3:
    <<: *node
    hostname: aspen-3
    volumes: ["aspen-3:/var/lib/aspen"]
    ports: ["127.0.0.1:5303:5300/udp", "127.0.0.1:5303:5300/tcp", "127.0.0.1:8083:8080/tcp"]

volumes:
  aspen-1:
  aspen-2:
  aspen-3:
