# A node in a container. Build it from the root of the source tree:
#
#     docker build -t potluck -f deploy/docker/Dockerfile .
#
# Network buffers are set on the host: copy deploy/sysctl/potluck.conf into its /etc/sysctl.d.

FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --locked --release

FROM debian:bookworm-slim
RUN useradd --system --uid 4701 --home-dir /data --shell /usr/sbin/nologin potluck \
    && install -d -o potluck -g potluck -m 0700 /data
COPY --from=build /src/target/release/potluck /usr/local/bin/potluck
USER potluck
VOLUME /data
# HTTP listens on all addresses so that Prometheus can scrape it. Do not expose 4702 to anything else.
ENV POTLUCK_DATA=/data/node \
    POTLUCK_HTTP=0.0.0.0:4702 \
    POTLUCK_LOG_FORMAT=json
EXPOSE 4701/udp 4702/tcp
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s CMD ["bash", "-c", \
    "exec 3<>/dev/tcp/127.0.0.1/4702 && printf 'GET /healthz HTTP/1.0\\r\\n\\r\\n' >&3 \
    && head -n 1 <&3 | grep -q ' 200 '"]
ENTRYPOINT ["potluck"]
CMD ["node", "run"]
