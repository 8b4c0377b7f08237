# The image of compose.yaml, built from the source tree. Unlike the image of the build script, it
# has a shell and wget, which the Compose file uses to create the CA and to check readiness.
FROM golang:1.27-alpine AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
RUN CGO_ENABLED=0 go build -trimpath -buildvcs=false -o /kvd ./cmd/kvd

FROM alpine:3
# A new named volume inherits the owner of its mount point.
RUN mkdir -m 750 /backups /data /tls && chown 65532:65532 /backups /data /tls
COPY --from=build /kvd /usr/bin/kvd
USER 65532:65532
ENV HOME=/data KVD_DATA=/data/kvd TMPDIR=/data
ENTRYPOINT ["/usr/bin/kvd"]
