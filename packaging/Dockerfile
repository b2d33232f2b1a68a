# Build from the repository root: docker build -f packaging/Dockerfile -t quorate:0.1.0 .
FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo install --locked --profile dist --path server --root /out && strip /out/bin/quorate

FROM debian:bookworm-slim
# S3 and EC2 discovery need the CA certificates; the health check needs curl.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --create-home --home-dir /var/lib/quorate quorate \
    && install -d -m 700 -o quorate -g quorate /backups
COPY --from=build /out/bin/quorate /usr/local/bin/quorate
USER 10001:10001
ENV QUORATE_DATA=/var/lib/quorate/data
ENV QUORATE_HTTP=0.0.0.0:2480
ENV QUORATE_CLIENT=0.0.0.0:2424
VOLUME /var/lib/quorate
EXPOSE 2424 2434 2480
HEALTHCHECK --interval=5s --start-period=60s \
    CMD curl -fs http://127.0.0.1:2480/readyz || curl -fsk https://127.0.0.1:2480/readyz || exit 1
ENTRYPOINT ["quorate"]
CMD ["start"]
