# An example application whose events go to a webhook and to NATS; you need only one of the two. Run
# `docker compose up --build` or `podman-compose up --build`, then open the URL that
# `docker compose exec outboxd outboxd dashboard` prints. To use your own application, replace the `shop` service but
# keep its volume and user. docs/containers.md explains why.

services:
  shop:
    image: docker.io/library/python:3-slim
    command: [python3, /app/shop.py, /data/app.db]
    # Run as the same user as outboxd. Both write SQLite's files, which belong to whichever process creates them.
    user: "65532:65532"
    volumes:
      # Mount the directory, never just the database file.
      - data:/data
      - ./examples/python:/app:ro
    restart: unless-stopped
    depends_on:
      tables: {condition: service_completed_successfully}

  # Creates the outbox tables. Does nothing if they already exist.
  tables:
    # Built from this checkout: outboxd is not published on any registry.
    build: &outboxd
      context: .
      dockerfile: packaging/image/Containerfile
      target: server
    command: [db, init]
    volumes: [data:/data]

  outboxd:
    build: *outboxd
    hostname: outboxd
    read_only: true
    environment:
      # Without a webhook, remove this line and the `sales` service.
      OUTBOXD_WEBHOOK_URL: http://sales:3000
      # Without a broker, set this to "false" and remove the `nats` service.
      OUTBOXD_NATS_ENABLED: "true"
      OUTBOXD_HTTP_LISTEN: 0.0.0.0:8787
      # Without a token, only the health checks are accessible. `docker compose exec outboxd outboxd dashboard` prints a
      # key for a browser, and `... outboxd token NAME ROLE` creates a token for a program.
      OUTBOXD_HTTP_TOKENS: /data/http-tokens
    ports: ["127.0.0.1:8787:8787"]
    volumes: [data:/data]
    restart: unless-stopped
    depends_on:
      tables: {condition: service_completed_successfully}

  # Receives the webhook. Its port is not published, so only these containers can post to it.
  sales:
    image: docker.io/library/python:3-slim
    command: [python3, /app/sales_webhook.py, /sales/sales.db, "0.0.0.0:3000"]
    volumes:
      - sales:/sales
      - ./examples/python:/app:ro
    restart: unless-stopped

  nats:
    image: docker.io/library/nats:2
    command: [--jetstream, --store_dir, /data]
    volumes: [stream:/data]
    restart: unless-stopped

volumes:
  data:
  sales:
  stream:
