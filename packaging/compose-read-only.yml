# Like compose-capture.yml, but outboxd cannot write to the application's volume. Run
# `docker compose --file packaging/compose-read-only.yml up --build`. docs/containers.md explains the settings.

services:
  # Replace this service with your application. It may run as any user, if outboxd's user can read its files.
  shop:
    image: docker.io/library/python:3-slim
    command: [python3, /app/plain_shop.py, /shop/shop.db]
    volumes:
      # Mount the directory, never just the database file.
      - shop:/shop
      - ../examples/python:/app:ro
    restart: unless-stopped

  outboxd:
    # Built from this checkout: outboxd is not published on any registry.
    build:
      context: ..
      dockerfile: packaging/image/Containerfile
      target: server
    read_only: true
    volumes:
      - shop:/shop:ro
      - outbox:/data
    environment:
      OUTBOXD_CAPTURE_DATABASE: /shop/shop.db
      # Name the tables and columns for a receiver that must not see everything.
      OUTBOXD_CAPTURE_TABLES: "*"
      OUTBOXD_CAPTURE_READ_ONLY: "true"
      OUTBOXD_DATABASE_PATH: /data/outboxd.db
      OUTBOXD_WEBHOOK_URL: http://receiver:3000
      OUTBOXD_NATS_ENABLED: "false"
    restart: unless-stopped

  # Prints the type and the aggregate of each event.
  receiver:
    image: docker.io/library/python:3-slim
    command: [python3, /app/sales_webhook.py, /tmp/sales.db, "0.0.0.0:3000"]
    volumes: ["../examples/python:/app:ro"]
    restart: unless-stopped

volumes:
  shop:
  outbox:
