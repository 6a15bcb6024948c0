# taskmq with the drivers of all stores: taskmq worker, server and web. Build it with: podman build -t taskmq .
FROM docker.io/library/python:3.15-slim AS build
COPY . /src
RUN python -m venv /opt/taskmq
RUN /opt/taskmq/bin/pip install --no-cache-dir '/src[amqp,client,metrics,mysql,postgres,redis,sentry,server,trace,web]'

FROM docker.io/library/python:3.15-slim
RUN useradd --create-home --uid 1000 taskmq
# The user owns the environment, so that an image that is based on this one can install its dependencies.
COPY --from=build --chown=taskmq /opt/taskmq /opt/taskmq
ENV PATH=/opt/taskmq/bin:$PATH
WORKDIR /app
USER taskmq
ENTRYPOINT ["taskmq"]
CMD ["--help"]
