# PostgreSQL, a worker of examples/reports, the dashboard and a server. docs/operation/deploy.md says how to use it.
x-taskmq: &taskmq
  build: {context: ., dockerfile: Containerfile}  # each service has its own tag, because they are built concurrently
  environment: {TASKMQ_URL: "postgresql://taskmq:taskmq@db/taskmq"}
  restart: unless-stopped
  depends_on:
    migrate: {condition: service_completed_successfully}

services:
  db:
    image: docker.io/library/postgres:18
    environment: {POSTGRES_USER: taskmq, POSTGRES_PASSWORD: taskmq}
    volumes: ["db:/var/lib/postgresql"]
    healthcheck: {test: [CMD, pg_isready, -U, taskmq], interval: 2s}

  migrate:
    <<: *taskmq
    command: migrate up
    restart: on-failure
    depends_on:
      db: {condition: service_healthy}

  worker:
    <<: *taskmq
    command: worker examples.reports.app:app
    volumes: ["./examples:/app/examples:ro"]  # your program
    healthcheck: {test: [CMD, taskmq, health], interval: 30s}
    stop_grace_period: 35s  # running tasks have 25

  web:
    <<: *taskmq
    command: web --listen 0.0.0.0:8787 --insecure --password-file /home/taskmq/people
    volumes: ["people:/home/taskmq"]
    ports: ["127.0.0.1:8787:8787"]

  server:
    <<: *taskmq
    command: server --http-addr 0.0.0.0:8080 --insecure
    ports: ["127.0.0.1:8080:8080"]

volumes:
  db:
  people:
