# From the repository's root: docker build -f deploy/Dockerfile -t kvstore .
ARG BASE=python:3.11-slim-bookworm

FROM ${BASE} AS build
COPY pyproject.toml requirements.lock README.md LICENSE /src/
COPY client /src/client
COPY kvstore /src/kvstore
COPY protos /src/protos
COPY simulator /src/simulator
RUN python3 -m venv /opt/kvstore && \
    /opt/kvstore/bin/pip install --no-cache-dir --constraint /src/requirements.lock "/src[s3,age]"

FROM ${BASE}
COPY --from=build /opt/kvstore /opt/kvstore
# A new Docker volume takes its owner from the directory that it is mounted on.
RUN install -d -o 10001 -g 10001 -m 0700 /var/lib/kvstore /certs
ENV PATH=/opt/kvstore/bin:/usr/local/bin:/usr/bin:/bin \
    KV_DATA_DIR=/var/lib/kvstore \
    KV_LISTEN_CLIENT=0.0.0.0:2379 \
    KV_LISTEN_METRICS_URLS=http://0.0.0.0:2381
USER 10001:10001
EXPOSE 2379 2380 2381
HEALTHCHECK --interval=5s --start-period=5m CMD ["python3", "-c", \
    "import http.client as h; c = h.HTTPConnection('127.0.0.1:2381'); c.request('GET', '/readyz'); exit(c.getresponse().status != 200)"]
# kv-server refuses to start without either --certs-dir or --insecure.
CMD ["kv-server"]
