# Build from the repository root: docker build -f deploy/compose/Dockerfile -t trimaran .
FROM python:3.15-slim AS build
RUN python -m venv /opt/trimaran
WORKDIR /build
# Install only a node's dependencies, as `make run` does. Every package is verified by its hash. That includes the
# setuptools that builds source packages: an isolated build would download another.
COPY requirements-build.lock requirements-node.lock ./
RUN /opt/trimaran/bin/pip install --no-cache-dir --disable-pip-version-check --require-hashes -r requirements-build.lock
RUN /opt/trimaran/bin/pip install --no-cache-dir --disable-pip-version-check --require-hashes --no-build-isolation -r requirements-node.lock
COPY pyproject.toml README.md LICENSE ./
COPY storage storage
COPY cluster cluster
COPY api api
COPY trimaran trimaran
RUN /opt/trimaran/bin/pip install --no-cache-dir --disable-pip-version-check --no-deps --no-build-isolation .

FROM python:3.15-slim
# The base image has no bytecode, and the user cannot write any, so every process would compile the standard library.
RUN python -m compileall -q -x '/(site-packages|tests?)/' "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
# A new volume inherits the owner of the directory on which it is mounted.
RUN useradd --system --uid 7700 --no-create-home trimaran && install --directory --owner trimaran --mode 700 /data /keys /backups
COPY --from=build /opt/trimaran /opt/trimaran
ENV PATH=/opt/trimaran/bin:$PATH TRIMARAN_DATA=/data TRIMARAN_IN_CONTAINER=true PYTHONUNBUFFERED=1 PYTHONSAFEPATH=1
USER trimaran
WORKDIR /data
VOLUME /data
# Clients, the Raft port, and the shard ports.
EXPOSE 7700 7800 7801-7816
ENTRYPOINT ["trimaran"]
CMD ["serve"]
