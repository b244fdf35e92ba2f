# Three controllers and two agents on one machine: `docker compose up -d`. See docs/containers.md.
# Settings come from the environment, or from a file .env in this folder.
name: izar

x-container: &container
  image: ${IZAR_IMAGE:-izar:cpu}
  pull_policy: never
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges:true]
  logging:
    driver: local

x-daemon: &daemon
  <<: *container
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    secrets:
      condition: service_completed_successfully
  healthcheck:
    test: [CMD, izar-container, ready]
    interval: 10s
    start_period: 60s

# The addresses are fixed, because the controllers store them at their first start.
x-environment: &environment
  IZAR_CONTROLLERS: ${IZAR_NET:-172.29.74}.11 ${IZAR_NET:-172.29.74}.12 ${IZAR_NET:-172.29.74}.13
  IZAR_CONSOLE_ORIGINS: >-
    https://127.0.0.1:${IZAR_PORT_1:-8443}
    https://127.0.0.1:${IZAR_PORT_2:-8444}
    https://127.0.0.1:${IZAR_PORT_3:-8445}
    https://localhost:${IZAR_PORT_1:-8443}
    https://localhost:${IZAR_PORT_2:-8444}
    https://localhost:${IZAR_PORT_3:-8445}
  IZAR_METRICS_TOKEN_SHA256:

services:
  secrets:
    <<: *container
    build:
      context: ..
      dockerfile: containers/Dockerfile
      target: ${IZAR_TARGET:-cpu}
      args: [BASE, BUILDER, CUDA]
    command: [secrets]
    network_mode: none
    environment:
      IZAR_API_HOSTS: c1 c2 c3 ${IZAR_API_HOSTS:-}
    volumes:
      - ca:/secrets/ca
      - controller-secrets:/secrets/controllers
      - agent-secrets:/secrets/agents

  # Only `upgrade` runs this.
  check:
    <<: *container
    profiles: [check]
    command: [check]
    network_mode: none
    environment: *environment
    volumes:
      - controller-secrets:/etc/izar/secrets:ro
      - ./controller.d:/etc/izar/controller.d:ro

  c1:
    <<: *daemon
    command: [controller]
    environment:
      <<: *environment
      IZAR_NODE: c1
      IZAR_SOCKET: /run/izar/c1.sock
    ports: ["127.0.0.1:${IZAR_PORT_1:-8443}:8443"]
    networks:
      default:
        ipv4_address: ${IZAR_NET:-172.29.74}.11
    volumes:
      - c1:/var/lib/izar
      - sockets:/run/izar
      - controller-secrets:/etc/izar/secrets:ro
      - ./controller.d:/etc/izar/controller.d:ro

  c2:
    <<: *daemon
    command: [controller]
    environment:
      <<: *environment
      IZAR_NODE: c2
      IZAR_SOCKET: /run/izar/c2.sock
    ports: ["127.0.0.1:${IZAR_PORT_2:-8444}:8443"]
    networks:
      default:
        ipv4_address: ${IZAR_NET:-172.29.74}.12
    volumes:
      - c2:/var/lib/izar
      - sockets:/run/izar
      - controller-secrets:/etc/izar/secrets:ro
      - ./controller.d:/etc/izar/controller.d:ro

  # This one imports and deploys the model. The others and the agents get its files over the network.
  c3:
    <<: *daemon
    command: [controller]
    environment:
      <<: *environment
      IZAR_NODE: c3
      IZAR_SOCKET: /run/izar/c3.sock
      MODEL_PATH: ${MODEL_PATH:+/models/${MODEL_PATH:-}}
      MODEL_NAME:
      MODEL_OPTIONS:
      MAX_BATCH_SIZE:
    ports: ["127.0.0.1:${IZAR_PORT_3:-8445}:8443"]
    networks:
      default:
        ipv4_address: ${IZAR_NET:-172.29.74}.13
    volumes:
      - c3:/var/lib/izar
      - sockets:/run/izar
      - controller-secrets:/etc/izar/secrets:ro
      - ./controller.d:/etc/izar/controller.d:ro
      - type: bind
        source: ${MODEL_PATH:-/dev/null}
        target: /models/${MODEL_PATH:-none}
        read_only: true
        bind:
          create_host_path: false

  a1:
    <<: *daemon
    command: [agent]
    environment:
      <<: *environment
      IZAR_NODE: a1
    volumes:
      - a1:/var/lib/izar
      - agent-secrets:/etc/izar/secrets:ro

  a2:
    <<: *daemon
    command: [agent]
    environment:
      <<: *environment
      IZAR_NODE: a2
    volumes:
      - a2:/var/lib/izar
      - agent-secrets:/etc/izar/secrets:ro

  # Runs with COMPOSE_PROFILES=backup.
  backup:
    <<: *daemon
    profiles: [backup]
    command: [backup]
    healthcheck:
      disable: true
    environment:
      IZAR_BACKUP_TO:
      IZAR_BACKUP_EVERY_S:
      IZAR_BACKUP_KEEP:
      IZAR_BACKUP_KEEP_DAILY:
      IZAR_BACKUP_OPTIONS:
      AWS_ENDPOINT_URL:
      AWS_REGION:
      IZAR_S3_ADDRESSING:
      IZAR_S3_MIN_TLS:
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      # The store's CA. Not SSL_CERT_FILE itself, which many hosts set to a file of their own.
      SSL_CERT_FILE: ${IZAR_BACKUP_CA:-/etc/ssl/certs/ca-certificates.crt}
    volumes:
      - sockets:/run/izar
      - controller-secrets:/etc/izar/secrets:ro

networks:
  default:
    ipam:
      config:
        - subnet: ${IZAR_NET:-172.29.74}.0/24
          # For the other containers, so that none takes the address of a controller that is down.
          ip_range: ${IZAR_NET:-172.29.74}.128/25
          gateway: ${IZAR_NET:-172.29.74}.1

volumes:
  ca:
  controller-secrets:
  agent-secrets:
  sockets:
  c1:
  c2:
  c3:
  a1:
  a2:
