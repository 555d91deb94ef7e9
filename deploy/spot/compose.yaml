# Two services for machines with Docker. Build their images with deploy/spot/Dockerfile.
#
#   SPORE_TOKEN=... docker compose up trainer     # token: spore token --guest --write 'run7/*' --uses 20 --ttl 7d
#   SPORE_TOKEN=... SPORE_ADVERTISE=HOST:7946 docker compose up -d holder     # token: spore token
services:
  # Continues run7 from its newest checkpoint, on whichever machine it is started.
  trainer:
    profiles: [trainer]
    image: registry.example.com/trainer
    command: [sh, /opt/spore/spore-spot.sh, exec, run, --name, run7, --dir, /outputs, --, python, train.py, --out, /outputs]
    environment:
      SPORE_TOKEN: ${SPORE_TOKEN:-}
      SPORE_DIR: /var/lib/spore
    volumes:
      - trainer-node:/var/lib/spore
      - outputs:/outputs
    restart: on-failure:5
    stop_grace_period: 2m # for a last save and its upload
    deploy:
      resources:
        reservations:
          devices: [{driver: nvidia, count: all, capabilities: [gpu]}]

  # A persistent node that stores replicas. SPORE_ADVERTISE is the address at which the other nodes reach this machine.
  holder:
    profiles: [holder]
    image: registry.example.com/spore
    environment:
      SPORE_TOKEN: ${SPORE_TOKEN:-}
      SPORE_NODE: ${SPORE_NODE:-}
      SPORE_ADVERTISE: ${SPORE_ADVERTISE:-}
      SPORE_PORT: "7946"
      SPORE_DIR: /var/lib/spore
      SPORE_FLUSH_SECONDS: "50"
    ports: ["7946:7946"]
    volumes:
      - holder-node:/var/lib/spore
    restart: unless-stopped
    stop_grace_period: 1m

volumes:
  trainer-node:
  outputs:
  holder-node:
