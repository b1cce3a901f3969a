# An application, outboxd beside it, and NATS. Start it with `docker compose up --build` or `podman-compose up --build`, then open
# http://127.0.0.1:8787. For an application of yours replace the service `shop`, and keep its volume and its user:
# docs/containers.md has the reasons.

services:
  shop:
    image: docker.io/library/python:3-slim
    command: [python3, /app/shop.py, /data/app.db]
    # the user of outboxd: SQLite's files belong to the program that makes them, and both write them
    user: "65532:65532"
    volumes:
      # the folder, never the file alone
      - data:/data
      - ./examples/python:/app:ro
    restart: unless-stopped
    depends_on:
      tables: {condition: service_completed_successfully}

  # makes the outbox in the database, and changes nothing where it is there already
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
      OUTBOXD_HTTP_LISTEN: 0.0.0.0:8787
      # whoever reaches the port sees health alone; `docker compose exec outboxd outboxd dashboard` opens the rest to a
      # browser, and `... outboxd token NAME ROLE` to a program
      OUTBOXD_HTTP_TOKENS: /data/http-tokens
    ports: ["127.0.0.1:8787:8787"]
    volumes: [data:/data]
    restart: unless-stopped
    depends_on:
      tables: {condition: service_completed_successfully}
      # the order alone: outboxd waits for NATS by itself, also later
      nats: {condition: service_started}

  nats:
    image: docker.io/library/nats:2
    command: [--jetstream, --store_dir, /data]
    volumes: [stream:/data]
    restart: unless-stopped

volumes:
  data:
  stream:
