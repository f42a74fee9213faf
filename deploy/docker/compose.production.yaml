# Extends compose.yaml for clients on other machines: an admin token, HTTPS, published ports and backups.
# It needs the files .env, secrets/tls.crt and secrets/tls.key. See docs/how-to/docker.md.

x-node: &node
  secrets: [tls.crt, tls.key]
  environment:
    ASPEN_ADMIN_TOKEN: ${ASPEN_ADMIN_TOKEN:?generate a token with openssl rand -hex 32}
    # Turn off the image's loopback listener, which would be the only one to serve the admin routes.
    ASPEN_ADMIN_ADDR: ""
    ASPEN_ADDR: http://127.0.0.1:8080
    ASPEN_DNS_SERVER_HTTPS_CONFIG_CERT_FILE: /run/secrets/tls.crt
    ASPEN_DNS_SERVER_HTTPS_CONFIG_KEY_FILE: /run/secrets/tls.key
    ASPEN_DNS_SERVER_HTTPS_CONFIG_ENABLE_DOT: "false"
    ASPEN_DNS_SERVER_HTTPS_CONFIG_ENABLE_DOQ: "false"
    # Sample queries for the per-zone metrics.
    ASPEN_DNS_SERVER_QUERY_LOG_EVERY: "100"

# Other machines reach DNS and HTTPS. Plain HTTP stays on the host's loopback address.
services:
  aspen-1:
    <<: *node
    ports:
      - ${HOST_ADDRESS:?set it to an address of this machine}:5301:5300/udp
      - ${HOST_ADDRESS}:5301:5300/tcp
      - ${HOST_ADDRESS}:8441:8443/tcp
  aspen-2:
    <<: *node
    ports:
      - ${HOST_ADDRESS}:5302:5300/udp
      - ${HOST_ADDRESS}:5302:5300/tcp
      - ${HOST_ADDRESS}:8442:8443/tcp
  aspen-3:
    <<: *node
    ports:
      - ${HOST_ADDRESS}:5303:5300/udp
      - ${HOST_ADDRESS}:5303:5300/tcp
      - ${HOST_ADDRESS}:8443:8443/tcp

  # `docker compose run --rm backup` takes one backup. The profile keeps `docker compose up` from starting it.
  backup:
    image: aspen
    profiles: [backup]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    healthcheck: {disable: true}
    secrets: [tls.crt]
    volumes: ["backups:/var/backups/aspen"]
    working_dir: /var/backups/aspen
    environment:
      ASPEN_ADMIN_TOKEN: ${ASPEN_ADMIN_TOKEN}
      ASPEN_ADDR: https://aspen-1:8443,https://aspen-2:8443,https://aspen-3:8443
      SSL_CERT_FILE: /run/secrets/tls.crt
      KEEP_DAYS: ${KEEP_DAYS:-14}
    # Old backups are deleted only after a successful one.
    entrypoint:
      - sh
      - -ec
      - |
        aspen cluster backup --require-current "aspen-$$(date --utc +%Y%m%dT%H%M%SZ).backup"
        find . -maxdepth 1 -name 'aspen-*Z.backup' -mtime "+$$KEEP_DAYS" -print -delete

secrets:
  tls.crt: {file: secrets/tls.crt}
  tls.key: {file: secrets/tls.key}

volumes:
  backups:
