# The image of docker-compose.test.yml. The build context is the root of the repository.
#
# The test builds this file offline with the classic builder, from a stand-in for the Go image that has no shell and
# only the modules of these programs. That rules out BuildKit's extensions and `go mod download`.
ARG GO_IMAGE=golang:1.27

FROM ${GO_IMAGE} AS build
ARG GOPROXY
# The official image sets GOTOOLCHAIN=local, which fails if go.mod requires a later patch release.
ENV CGO_ENABLED=0 GOTOOLCHAIN=auto
WORKDIR /src
COPY . .
RUN ["go", "build", "-trimpath", "-ldflags=-s -w", "-o", "/out/", \
     "./cmd/p2pd", "./cmd/p2pctl", "./test/hub/cmd/hubd", "./test/compose/checker"]

FROM scratch
COPY --from=build /out/ /usr/local/bin/
