# `packaging/release.sh package` prepares the context: the static binary, TLS roots, time zones, a user
# and temporary directories in root/, and an empty volume/.
FROM scratch
COPY root/ /
# A new volume takes the owner of its mount point.
COPY --chown=10001:10001 volume /var/lib/quorate
COPY --chown=10001:10001 volume /backups
USER 10001:10001
ENV PATH=/usr/bin
ENV QUORATE_DATA=/var/lib/quorate/data
VOLUME /var/lib/quorate
# The HTTP and client ports stay on loopback until QUORATE_HTTP and QUORATE_CLIENT open them, with TLS.
# QUORATE_POSTGRES=:5432 opens the port for PostgreSQL's drivers.
EXPOSE 2424 2434 2480 5432
HEALTHCHECK --interval=5s --start-period=60s CMD ["quorate", "status", "--wait=1"]
ENTRYPOINT ["quorate"]
CMD ["start"]
