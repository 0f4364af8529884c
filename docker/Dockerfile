# Packages the `quorumlock` CLI from a `cargo install` root directory. See README.md.
# The image has no shell or other programs. To use `quorumlock run`, copy the binary into your
# application's image.
FROM scratch
COPY bin/quorumlock /quorumlock
ENTRYPOINT ["/quorumlock"]
