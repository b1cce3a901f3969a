# Captures the tables of an application that knows nothing of outboxd, and posts their changes to a webhook. Run
# `docker compose --file packaging/compose-capture.yml up --build`. docs/containers.md explains the settings.

services:
  # Replace this service with your application, but keep its volume and user.
  shop:
    image: docker.io/library/python:3-slim
    command: [python3, /app/plain_shop.py, /data/shop.db]
    user: "65532:65532"
    volumes:
      # Mount the directory, never just the database file.
      - data:/data
      - ../examples/python:/app:ro
    restart: unless-stopped
    # A new volume gets its owner from the image that mounts it first. Otherwise the two can start in any order.
    depends_on: [outboxd]

  outboxd:
    # Built from this checkout: outboxd is not published on any registry.
    build:
      context: ..
      dockerfile: packaging/image/Containerfile
      target: server
    read_only: true
    environment:
      OUTBOXD_CAPTURE_DATABASE: /data/shop.db
      # Name the tables and columns for a receiver that must not see everything.
      OUTBOXD_CAPTURE_TABLES: "*"
      # The daemon creates this file. It has the undelivered events, so it must be on a volume too.
      OUTBOXD_DATABASE_PATH: /data/outboxd.db
      OUTBOXD_WEBHOOK_URL: http://receiver:3000
      OUTBOXD_NATS_ENABLED: "false"
    volumes: [data:/data]
    restart: unless-stopped

  # Prints the type and the aggregate of each event.
  receiver:
    image: docker.io/library/python:3-slim
    command: [python3, /app/sales_webhook.py, /tmp/sales.db, "0.0.0.0:3000"]
    volumes: ["../examples/python:/app:ro"]
    restart: unless-stopped

volumes:
  data:
