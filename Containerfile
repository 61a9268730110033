# Builds the image with a container engine. image/build.sh builds the same image without one.
#   docker buildx build --platform linux/amd64,linux/arm64 --tag registry.example/rykte:0.1.0-rc.6 --push -f Containerfile .
# The first stage always runs on the build machine's architecture, because the build runs no program of the image.
ARG BUILDER=docker.io/library/debian:trixie-slim
FROM --platform=$BUILDPLATFORM ${BUILDER} AS build
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates elfutils python3-venv
ARG TARGETARCH
COPY .python-version /source/
COPY lab/setup /source/lab/setup
COPY requirements/conda.txt /source/requirements/
COPY image /source/image
RUN /source/image/tree.sh base "$TARGETARCH" /image/base
COPY requirements /source/requirements
RUN /source/image/tree.sh dependencies "$TARGETARCH" /image/dependencies
COPY setup.cfg pyproject.toml README.md LICENSE NOTICE wsgi.py /source/
COPY app /source/app
COPY gossip /source/gossip
RUN /source/image/tree.sh rykte "$TARGETARCH" /image/rykte

FROM scratch
COPY --from=build /image/base /
COPY --from=build /image/dependencies /
COPY --from=build /image/rykte /
USER 65532:65532
WORKDIR /
ENV PATH=/usr/local/bin:/usr/bin LANG=C.UTF-8
EXPOSE 7950/tcp 7946/tcp 7946/udp 7951/tcp
STOPSIGNAL SIGTERM
ENTRYPOINT ["rykte"]
CMD ["serve"]
LABEL org.opencontainers.image.title="rykte" \
      org.opencontainers.image.licenses="MIT"
