# Image for an Aspen node. Build it from the root of the repository, which takes about three minutes:
#   docker build --file deploy/docker/Dockerfile --build-arg VERSION=$(python3 aspen/build.py) --tag aspen .
# Mount a volume at /var/lib/aspen. Configure the node with ASPEN_* variables or a file (--config).

# Build in the full image, because the slim image has no C compiler.
FROM python:3.15-bookworm AS build
WORKDIR /src
ENV PIP_NO_CACHE_DIR=1 \
    PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_CONSTRAINT=/src/constraints.txt \
    PIP_BUILD_CONSTRAINT=/src/constraints.txt
COPY pyproject.toml constraints.txt README.md LICENSE aspen_dns-*.whl ./
COPY scripts/compiled_modules.py ./scripts/
COPY aspen ./aspen
ARG VERSION
ENV ASPEN_BUILD_VERSION=$VERSION
# `make release` names a wheel here, which it has already compiled.
ARG PACKAGE=.
RUN python -m venv /usr/local/lib/aspen \
    && /usr/local/lib/aspen/bin/pip install "${PACKAGE}[acme,notifications]"

FROM python:3.15-slim-bookworm
COPY --from=build /usr/local/lib/aspen /usr/local/lib/aspen
RUN ln -s /usr/local/lib/aspen/bin/aspen /usr/local/lib/aspen/bin/aspen-node /usr/local/bin/ \
    && groupadd --gid 10001 aspen \
    && useradd --uid 10001 --gid aspen --home-dir /var/lib/aspen --no-create-home --shell /usr/sbin/nologin aspen \
    && install --directory --owner aspen --group aspen --mode 0700 /var/lib/aspen /var/backups/aspen
USER 10001:10001
WORKDIR /var/lib/aspen
# The admin routes are reachable only inside the container. Use `docker exec … aspen cluster status`.
# To serve them to other machines, set ASPEN_ADMIN_TOKEN and an empty ASPEN_ADMIN_ADDR (docs/how-to/docker.md).
ENV ASPEN_DATA_DIR=/var/lib/aspen \
    ASPEN_HOST=0.0.0.0 \
    ASPEN_HTTP_ADDR=0.0.0.0:8080 \
    ASPEN_ADMIN_ADDR=127.0.0.1:8081 \
    ASPEN_LOG_FORMAT=json \
    ASPEN_ADDR=http://127.0.0.1:8081
VOLUME /var/lib/aspen
# DNS, cluster traffic, HTTP and, if configured, HTTPS
EXPOSE 5300/udp 5300/tcp 7300/udp 7300/tcp 8080/tcp 8443/tcp
# The empty ProxyHandler ignores http_proxy, which Docker may set in every container.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=9 \
    CMD ["python3", "-c", "from urllib.request import ProxyHandler, build_opener; build_opener(ProxyHandler({})).open('http://127.0.0.1:8080/healthz', timeout=4)"]
ENTRYPOINT ["aspen", "node", "run"]
